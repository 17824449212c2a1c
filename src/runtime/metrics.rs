//! Metrics: counters and latency histograms for one process.
//!
//! Events are counted in atomics where they happen, so counting never blocks and sends nothing. On
//! request, the process renders a [`Page`] in the Prometheus text format. The format needs no
//! versioning, because readers ignore metrics that they do not know.

use std::fmt::{Display, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The prefix of all metric names.
const PREFIX: &str = "okapifs_";

/// The inclusive upper bounds of the histogram buckets, in microseconds.
const BOUNDS_US: [u64; 11] =
    [100, 250, 1_000, 2_500, 10_000, 25_000, 100_000, 250_000, 1_000_000, 2_500_000, 10_000_000];

/// A number that only grows.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    pub const fn new() -> Self {
        Self(AtomicU64::new(0))
    }

    pub fn add(&self, more: u64) {
        self.0.fetch_add(more, Ordering::Relaxed);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A histogram of durations.
#[derive(Debug, Default)]
pub struct Durations {
    /// One count per bucket. The last one is for durations above all bounds.
    counts: [Counter; BOUNDS_US.len() + 1],
    nanos: Counter,
}

impl Durations {
    pub const fn new() -> Self {
        Self { counts: [const { Counter::new() }; BOUNDS_US.len() + 1], nanos: Counter::new() }
    }

    pub fn add(&self, took: Duration) {
        let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        self.counts[BOUNDS_US.partition_point(|bound| bound * 1000 < nanos)].add(1);
        self.nanos.add(nanos);
    }

    /// Runs `work` and records how long it took.
    pub fn time<T>(&self, work: impl FnOnce() -> T) -> T {
        let begun = Instant::now();
        let done = work();
        self.add(begun.elapsed());
        done
    }
}

/// The name and value that distinguish the samples of one metric. A metric with a single sample has
/// no label.
pub(crate) type Label<'a> = Option<(&'static str, &'a str)>;

/// A page of metrics in the Prometheus text format.
#[derive(Debug, Default)]
pub struct Page {
    text: String,
    /// The process that the metrics describe, or `None` for cluster-wide metrics.
    unit: Option<String>,
}

impl Page {
    /// Starts a page for one process. `unit` is the name of that process on its machine.
    pub fn of(unit: String) -> Self {
        Self { text: String::new(), unit: Some(unit) }
    }

    /// Adds a counter metric, whose values only grow.
    pub fn counters<'a, V: Display>(
        &mut self,
        name: &str,
        help: &str,
        figures: impl IntoIterator<Item = (Label<'a>, V)>,
    ) {
        self.begin(name, "counter", help);
        figures.into_iter().for_each(|(label, value)| self.figure(name, &[label], value));
    }

    /// Adds a gauge metric, whose values describe the current state.
    pub fn gauges<'a, V: Display>(
        &mut self,
        name: &str,
        help: &str,
        figures: impl IntoIterator<Item = (Label<'a>, V)>,
    ) {
        self.begin(name, "gauge", help);
        figures.into_iter().for_each(|(label, value)| self.figure(name, &[label], value));
    }

    /// Like [`Self::gauges`], for samples with two labels.
    pub fn gauges_by_pair<'a, V: Display>(
        &mut self,
        name: &str,
        help: &str,
        figures: impl IntoIterator<Item = ([(&'static str, &'a str); 2], V)>,
    ) {
        self.begin(name, "gauge", help);
        figures.into_iter().for_each(|(labels, value)| self.figure(name, &labels.map(Some), value));
    }

    /// Adds a histogram metric.
    pub fn durations<'a>(
        &mut self,
        name: &str,
        help: &str,
        figures: impl IntoIterator<Item = (Label<'a>, &'a Durations)>,
    ) {
        self.begin(name, "histogram", help);
        for (label, durations) in figures {
            let mut so_far = 0;
            for (index, count) in durations.counts.iter().enumerate() {
                so_far += count.get();
                let bound = BOUNDS_US.get(index).map(|bound| seconds(bound * 1000));
                let bound = bound.unwrap_or_else(|| "+Inf".to_owned());
                self.figure(&format!("{name}_bucket"), &[label, Some(("le", &bound))], so_far);
            }
            self.figure(&format!("{name}_sum"), &[label], seconds(durations.nanos.get()));
            // The count must equal the last bucket, so it ignores durations added meanwhile.
            self.figure(&format!("{name}_count"), &[label], so_far);
        }
    }

    pub fn text(self) -> String {
        self.text
    }

    fn begin(&mut self, name: &str, kind: &str, help: &str) {
        self.line(format_args!("# HELP {PREFIX}{name} {help}\n# TYPE {PREFIX}{name} {kind}"));
    }

    fn figure(&mut self, name: &str, labels: &[Label<'_>], value: impl Display) {
        let unit = self.unit.as_deref().map(|unit| ("unit", unit));
        let labels: Vec<String> = std::iter::once(&unit)
            .chain(labels)
            .flatten()
            .map(|(name, value)| format!("{name}=\"{}\"", escaped(value)))
            .collect();
        match labels.is_empty() {
            true => self.line(format_args!("{PREFIX}{name} {value}")),
            false => self.line(format_args!("{PREFIX}{name}{{{}}} {value}", labels.join(","))),
        }
    }

    fn line(&mut self, line: std::fmt::Arguments<'_>) {
        writeln!(self.text, "{line}").expect("a string takes everything");
    }
}

/// Escapes a label's value for use between quotation marks.
pub fn escaped(value: &str) -> String {
    value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n")
}

/// Formats nanoseconds as seconds, without rounding.
fn seconds(nanos: u64) -> String {
    let text = format!("{}.{:09}", nanos / 1_000_000_000, nanos % 1_000_000_000);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_is_as_prometheus_reads_it() {
        let (read, took) = (Counter::new(), Durations::new());
        read.add(5);
        for micros in [100, 101, 20_000_000] {
            took.add(Duration::from_micros(micros));
        }
        let mut page = Page::default();
        page.counters("read_bytes_total", "Bytes.", [(None, read.get())]);
        page.gauges("server_up", "Up.", [(Some(("server", "a\"b\\")), 1)]);
        page.durations("took_seconds", "Time.", [(Some(("op", "read")), &took)]);
        let mut other = Page::of("server-1".to_owned());
        other.gauges("server_up", "Up.", [(None, 0)]);
        assert!(other.text().ends_with("\nokapifs_server_up{unit=\"server-1\"} 0\n"));
        let text = page.text();
        let expected = r#"# HELP okapifs_read_bytes_total Bytes.
# TYPE okapifs_read_bytes_total counter
okapifs_read_bytes_total 5
# HELP okapifs_server_up Up.
# TYPE okapifs_server_up gauge
okapifs_server_up{server="a\"b\\"} 1
# HELP okapifs_took_seconds Time.
# TYPE okapifs_took_seconds histogram
okapifs_took_seconds_bucket{op="read",le="0.0001"} 1
okapifs_took_seconds_bucket{op="read",le="0.00025"} 2
okapifs_took_seconds_bucket{op="read",le="0.001"} 2
"#;
        assert!(text.starts_with(expected), "{text}");
        let end = r#"{op="read",le="10"} 2
okapifs_took_seconds_bucket{op="read",le="+Inf"} 3
okapifs_took_seconds_sum{op="read"} 20.000201
okapifs_took_seconds_count{op="read"} 3
"#;
        assert!(text.ends_with(end), "{text}");
    }
}
