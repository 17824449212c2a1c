//! Compares the measurements at both sizes, extrapolates them, and collects the failures.

use std::fmt::Display;

pub(crate) const RECORDS: &str = "records read";
/// With 2+1, these are the shards on a disk of 20 TB and the stripes of 100 TB of files.
const DISK_SHARDS: f64 = 4.8e6;
const CLUSTER_STRIPES: f64 = 12e6;
/// The shards of one block that fit into 4 GiB of packs.
const PACKED_SHARDS: f64 = 524_288.0;
/// A background task, such as an automatic snapshot, may read this many records during any step.
const BURST_RECORDS: f64 = 2000.0;

/// How the records that a step reads may grow when the data grows tenfold.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Growth {
    Constant,
    Linear,
    /// Linear in the shards of one server, and so extrapolated to one disk.
    LinearOnDisk,
    /// Linear in a fast server's limit on packs, and so extrapolated to the default limit.
    LinearInPacks,
    /// The step runs beside the janitor or a rebuild, so its records depend on how long it takes.
    Unchecked,
}

/// The costs of one step at one size.
#[derive(Clone, Default)]
pub(crate) struct Figures {
    values: Vec<(&'static str, f64)>,
    /// The step was stopped before it had copied all data, so its costs cannot be extrapolated.
    pub(crate) is_cut_short: bool,
}

pub(crate) struct Measurement {
    pub(crate) stripes: u64,
    pub(crate) figures: Figures,
    /// The most records that the monitors would have read in the same time without the step.
    pub(crate) idle_records: f64,
}

struct Row {
    name: String,
    growth: Growth,
    /// The smaller size comes first. A step that has failed has no measurement.
    sizes: Vec<Measurement>,
}

#[derive(Default)]
pub(crate) struct Report {
    rows: Vec<Row>,
    failures: Vec<String>,
}

/// Returns the number of large shards on each of four servers with 2+1.
pub(crate) fn shards_per_server(stripes: u64) -> f64 {
    stripes as f64 * 3.0 / 4.0
}

impl Figures {
    pub(crate) fn add(&mut self, cost: &'static str, value: f64) {
        self.values.push((cost, value));
    }

    /// Returns a cost, which is 0 if it was not measured.
    pub(crate) fn get(&self, cost: &str) -> f64 {
        self.values.iter().find(|(name, _)| *name == cost).map_or(0.0, |(_, value)| *value)
    }
}

impl Report {
    pub(crate) fn add(&mut self, name: &str, growth: Growth, measurement: Measurement) {
        match self.rows.iter_mut().find(|row| row.name == name) {
            Some(row) => row.sizes.push(measurement),
            None => self.rows.push(Row { name: name.to_owned(), growth, sizes: vec![measurement] }),
        }
    }

    /// Records a failure. The run continues, and lists all failures at its end.
    pub(crate) fn fail(&mut self, stripes: u64, what: impl Display) {
        let failure = format!("at {stripes} stripes, {what}");
        println!("{:>9} {failure}", "!");
        self.failures.push(failure);
    }

    pub(crate) fn print_table(&self) {
        println!();
        print_line("COST", ["N", "10 N", "RATIO", "SLOPE", "EXTRAPOLATED"].map(str::to_owned));
        self.rows.iter().for_each(Row::print);
    }

    pub(crate) fn into_failures(mut self) -> Vec<String> {
        self.failures.extend(self.rows.iter().filter_map(Row::excess));
        self.failures
    }
}

impl Row {
    /// Describes how the records grew, if that is more than the step has declared.
    fn excess(&self) -> Option<String> {
        let [small, large] = &self.sizes[..] else { return None };
        let factor = match self.growth {
            Growth::Constant => 2.0,
            Growth::Linear | Growth::LinearOnDisk | Growth::LinearInPacks => 15.0,
            Growth::Unchecked => return None,
        };
        let (from, to) = (small.figures.get(RECORDS), large.figures.get(RECORDS));
        (to > factor * from + large.idle_records + BURST_RECORDS).then(|| {
            format!("{}: its records grew from {from} to {to}, more than {factor} times", self.name)
        })
    }

    fn print(&self) {
        let [small, large] = &self.sizes[..] else { return self.print_only_size() };
        let added = large.stripes - small.stripes;
        let (unit, added, beyond) = match self.growth {
            Growth::LinearOnDisk => {
                let beyond = DISK_SHARDS - shards_per_server(large.stripes);
                ("per shard, to 20 TB", shards_per_server(added), beyond)
            }
            Growth::LinearInPacks => {
                ("per shard, to 4 GiB of packs", added as f64, PACKED_SHARDS - large.stripes as f64)
            }
            _ => ("per stripe, to 100 TB", added as f64, CLUSTER_STRIPES - large.stripes as f64),
        };
        let is_cut_short = small.figures.is_cut_short || large.figures.is_cut_short;
        let unit = if is_cut_short { "cut short" } else { unit };
        println!("{} ({:?}; {unit})", self.name, self.growth);
        for &(cost, to) in &large.figures.values {
            let from = small.figures.get(cost);
            // Rates and ratios do not add up over stripes.
            let grows = to > from && !is_cut_short && !cost.contains('/');
            let slope = grows.then(|| (to - from) / added);
            let ratio = (from > 0.0).then(|| to / from);
            let columns = [Some(from), Some(to), ratio, slope, slope.map(|by| to + by * beyond)];
            if from > 0.0 || to > 0.0 {
                print_line(cost, columns.map(|value| value.map_or("-".to_owned(), number)));
            }
        }
    }

    /// Prints the figures of a step that has failed at the other size, or has not run at it.
    fn print_only_size(&self) {
        for Measurement { stripes, figures, .. } in &self.sizes {
            println!("{} (only at {stripes} stripes)", self.name);
            for &(cost, value) in &figures.values {
                print_line(cost, [number(value)]);
            }
        }
    }
}

fn print_line<const N: usize>(cost: &str, columns: [String; N]) {
    println!("  {cost:<28}{}", columns.map(|column| format!("{column:>13}")).concat());
}

fn number(value: f64) -> String {
    match value {
        _ if value >= 100.0 || value.fract() == 0.0 => format!("{:.0}", value.abs()),
        0.01.. => format!("{value:.2}"),
        _ => format!("{value:.1e}"),
    }
}
