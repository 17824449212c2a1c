//! Measures steps on a cluster of one size.

use std::fmt::Display;
use std::time::Duration;

use anyhow::Context;

use crate::cluster::Cluster;
use crate::command;
use crate::costs::Sample;
use crate::report::{Figures, Growth, Measurement, RECORDS, Report};

/// The monitors must have been quiet for this long before a measurement begins.
const QUIET_TIME: Duration = Duration::from_millis(200);

pub(crate) struct Bench<'a> {
    pub(crate) cluster: Cluster,
    pub(crate) stripes: u64,
    pub(crate) report: &'a mut Report,
}

impl Bench<'_> {
    /// Reports and returns the costs of `work`, which may add figures of its own.
    pub(crate) fn measure(
        &mut self,
        name: &str,
        growth: Growth,
        work: impl FnOnce(&mut Cluster, &mut Figures) -> anyhow::Result<()>,
    ) -> anyhow::Result<Figures> {
        if growth != Growth::Unchecked {
            self.cluster.settle(QUIET_TIME)?;
        }
        let (before, mut figures) = (Sample::begin(&self.cluster)?, Figures::default());
        work(&mut self.cluster, &mut figures).with_context(|| name.to_owned())?;
        let wall = before.end(&self.cluster, &mut figures)?;
        let (stripes, idle_records) = (self.stripes, self.cluster.idle_records(wall));
        println!("{stripes:>9} {name}: {wall:.1?}, {} records", figures.get(RECORDS) as u64);
        let measurement = Measurement { stripes, figures: figures.clone(), idle_records };
        self.report.add(name, growth, measurement);
        Ok(figures)
    }

    /// Measures a command in the given situation. If it fails, the benchmark continues.
    pub(crate) fn command(&mut self, situation: &str, line: &str, growth: Growth) {
        let measured = self.measure(&format!("{situation}: {line}"), growth, |cluster, figures| {
            command::measure(cluster, line, figures)
        });
        self.note(measured);
    }

    /// Like [`Self::command`], for a command that reads or copies all data and is stopped early.
    pub(crate) fn copy(&mut self, situation: &str, line: &str) {
        let name = format!("{situation}: {line}");
        let measured = self.measure(&name, Growth::Linear, |cluster, figures| {
            command::measure_copy(cluster, line, figures)
        });
        self.note(measured);
    }

    /// Records an error as a failure of the run.
    pub(crate) fn note<T>(&mut self, outcome: anyhow::Result<T>) {
        if let Err(error) = outcome {
            self.report.fail(self.stripes, format_args!("{error:#}"));
        }
    }

    /// Checks a bound that the design requires.
    pub(crate) fn require(&mut self, what: impl Display, value: f64, most: f64) {
        if value > most {
            let miss = format!("{what}: {value:.0}, but at most {most:.0} are allowed");
            self.report.fail(self.stripes, miss);
        }
    }
}
