//! The metrics of this machine's processes: collecting them (`collect`), exporting them to a file
//! (`exporter`) and parsing them (`sample`). Each process serves its own with `agent::metrics`.

pub mod collect;
pub mod exporter;
pub mod sample;
