//! Serves this process's metrics on request.

use std::path::Path;

use okapifs_runtime::metrics::Page;
use okapifs_runtime::system::consumption;
use okapifs_runtime::system::run_socket::{Question, Responder};

/// Serves the metrics of the process called `unit` until the result is dropped. `add` appends the
/// metrics of its role. The process works without them, so a failure is only logged. Must run in a
/// tokio runtime.
pub fn serve(
    run_dir: &Path,
    unit: String,
    add: impl Fn(&mut Page) + Send + 'static,
) -> Option<Responder> {
    let answer = move || {
        let mut page = Page::of(unit.clone());
        of_process(&mut page);
        add(&mut page);
        page.text().into_bytes()
    };
    match Responder::start(run_dir, Question::Metrics, answer) {
        Ok(responder) => Some(responder),
        Err(error) => {
            log::warn!("the metrics of this process cannot be queried: {error}");
            None
        }
    }
}

fn of_process(page: &mut Page) {
    let version = Some(("version", env!("CARGO_PKG_VERSION")));
    page.gauges("build_info", "Always 1; the label has the version.", [(version, 1)]);
    let seconds = consumption::processor_time().as_secs_f64();
    page.counters("cpu_seconds_total", "CPU time used by the process.", [(None, seconds)]);
    let resident = consumption::resident_bytes();
    page.gauges("resident_memory_bytes", "Resident memory of the process.", [(None, resident)]);
}
