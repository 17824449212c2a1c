//! The output of all commands. No other module prints.
//!
//! Results go to standard output, and progress and errors go to standard error, so that each can be
//! redirected separately.

use std::fmt::Display;
use std::io::{BufWriter, ErrorKind, Write};
use std::time::{Duration, Instant};

use anyhow::Context;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use unicode_width::UnicodeWidthStr;

pub use okapifs_protocol::wire::admin::sized as bytes;

/// Prints one line of a result. A closed pipe (`okapifs status | head -1`) is not an error.
pub fn line(text: impl Display) {
    let mut out = std::io::stdout().lock();
    if let Err(error) = writeln!(out, "{text}").and_then(|()| out.flush()) {
        log::debug!("standard output is closed: {error}");
    }
}

/// Prints a long result. A closed pipe is not an error, but any other failure is, so that a full
/// disk cannot shorten the result unnoticed.
pub fn all(parts: impl IntoIterator<Item = impl AsRef<[u8]>>) -> anyhow::Result<()> {
    let mut out = BufWriter::new(std::io::stdout().lock());
    let written = parts.into_iter().try_for_each(|part| out.write_all(part.as_ref()));
    match written.and_then(|()| out.flush()) {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        written => written.context("the output cannot be written"),
    }
}

/// Prints a result as JSON.
pub fn json(value: impl Into<serde_json::Value>) -> anyhow::Result<()> {
    all([format!("{:#}\n", value.into())])
}

/// Returns true if standard output has lost its reader, so that an endless command should end.
pub fn is_closed() -> bool {
    let out = std::io::stdout();
    let errors = &mut [PollFd::new(&out, PollFlags::empty())];
    poll(errors, Some(&Timespec::default())).is_ok_and(|count| count > 0)
}

/// Prints a progress message, which is not part of the result, to standard error.
pub fn note(text: impl Display) {
    to_stderr(&text);
}

/// Prints an error on one line. Each cause follows its consequence after a colon.
pub fn error(error: &anyhow::Error) {
    let text = format!("{error:#}").replace('\n', " ");
    to_stderr(&format_args!("okapifs: {text}"));
}

fn to_stderr(text: &dyn Display) {
    okapifs_runtime::system::log_writer::follow_rotation();
    if let Err(error) = writeln!(std::io::stderr().lock(), "{text}") {
        log::debug!("standard error is closed: {error}");
    }
}

/// Prints a table with aligned columns. The first row is the heading.
pub fn table(rows: &[Vec<String>]) {
    for row in aligned(rows) {
        line(row);
    }
}

fn aligned(rows: &[Vec<String>]) -> Vec<String> {
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let width = |column: usize| {
        let cells = rows.iter().filter_map(|row| row.get(column));
        cells.map(|cell| cell.width()).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..columns).map(width).collect();
    let padded = |row: &Vec<String>| {
        let cells = row.iter().zip(&widths);
        let cells: Vec<String> = cells
            .map(|(cell, width)| format!("{cell}{}", " ".repeat(width - cell.width())))
            .collect();
        cells.join("  ").trim_end().to_owned()
    };
    rows.iter().map(padded).collect()
}

/// Returns a progress bar with `total` steps. It is hidden if standard error is not a terminal.
pub fn progress(total: u64, what: &str) -> ProgressBar {
    let style = ProgressStyle::with_template("{msg} {wide_bar} {pos}/{len} {eta}")
        .expect("the template is well-formed");
    let bar = ProgressBar::new(total).with_style(style);
    bar.set_message(what.to_owned());
    bar
}

/// Returns a progress bar for `total` bytes.
pub fn progress_of_bytes(total: u64, what: &str) -> ProgressBar {
    let style = ProgressStyle::with_template("{msg} {wide_bar} {bytes}/{total_bytes} {eta}")
        .expect("the template is well-formed");
    progress(total, what).with_style(style)
}

/// A line on standard error that shows how far a long job is, and disappears when it is dropped.
/// Where standard error is not a terminal, a new line is printed every ten seconds instead.
pub struct Status {
    line: ProgressBar,
    due: Mutex<Instant>,
}

impl Default for Status {
    fn default() -> Self {
        let line = ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear);
        Self { due: Mutex::new(Instant::now() + Self::interval(&line)), line }
    }
}

impl Status {
    fn interval(line: &ProgressBar) -> Duration {
        Duration::from_millis(if line.is_hidden() { 10_000 } else { 100 })
    }

    /// Cheap enough to call for every file.
    pub fn show(&self, text: impl Display) {
        let (mut due, now) = (self.due.lock(), Instant::now());
        if now >= *due {
            *due = now + Self::interval(&self.line);
            if self.line.is_hidden() { note(text) } else { self.line.set_message(text.to_string()) }
        }
    }
}

/// Formats a duration for people: `3 minutes`.
pub fn seconds(count: u64) -> String {
    indicatif::HumanDuration(Duration::from_secs(count)).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_counts_are_rounded_to_readable_units() {
        assert_eq!(bytes(0), "0 bytes");
        assert_eq!(bytes(1023), "1023 bytes");
        assert_eq!(bytes(1536), "1.5 KiB");
        assert_eq!(bytes(3 << 40), "3.0 TiB");
    }

    #[test]
    fn columns_are_aligned() {
        let rows = [vec!["ID", "NAME"], vec!["1234", "a"]];
        let rows = rows.map(|row| row.into_iter().map(str::to_owned).collect());
        assert_eq!(aligned(&rows), ["ID    NAME", "1234  a"]);
        let rows = ["写真", "e\u{301}"].map(|name| vec![name.to_owned(), "a".to_owned()]);
        assert_eq!(aligned(&rows), ["写真  a", "e\u{301}     a"]);
    }
}
