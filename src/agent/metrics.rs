//! Serves this process's metrics on request.

use std::path::{Path, PathBuf};

use crate::env::metrics::Page;
use crate::env::system::consumption;
use crate::env::system::run_socket::{Question, Responder};

/// The name of the unit that has this directory: monitors and servers are called as theirs.
pub(crate) fn unit_of(dir: &Path) -> String {
    dir.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// The directory of the run files, of which that is one. Whoever starts a process by hand writes none.
pub(crate) fn run_dir(run_file: Option<&PathBuf>) -> Option<&Path> {
    run_file?.parent()
}

/// Answers, as the unit of that name, until it is dropped. `add` adds what a process of its kind counts. Without it everything else
/// works, so a failure is only noted. Must run in a tokio runtime.
pub(crate) fn tell(
    run_dir: Option<&Path>,
    unit: String,
    add: impl Fn(&mut Page) + Send + 'static,
) -> Option<Responder> {
    let answer = move || {
        let mut page = Page::of(unit.clone());
        of_process(&mut page);
        add(&mut page);
        page.text().into_bytes()
    };
    match Responder::start(run_dir?, Question::Figures, answer) {
        Ok(responder) => Some(responder),
        Err(error) => {
            log::warn!("the metrics of this process cannot be queried: {error}");
            None
        }
    }
}

fn of_process(page: &mut Page) {
    let version = Some(("version", env!("CARGO_PKG_VERSION")));
    page.gauges("build_info", "1, with the version of the program.", [(version, 1)]);
    let seconds = consumption::processor_time().as_secs_f64();
    page.counters("cpu_seconds_total", "Processor time that the process had.", [(None, seconds)]);
    let resident = consumption::resident_bytes();
    page.gauges("resident_memory_bytes", "Memory that the process has.", [(None, resident)]);
}
