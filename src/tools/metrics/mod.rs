//! The metrics of this machine's processes: collecting them (`collect`), exporting them to a file
//! (`exporter`) and parsing them (`sample`). Each process serves its own with `agent::metrics`.

pub(crate) mod collect;
pub(crate) mod exporter;
pub(crate) mod sample;
