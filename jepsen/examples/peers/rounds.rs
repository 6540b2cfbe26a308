//! Measures all subjects in turn, several times, and discards the rounds that the host of a virtual machine has disturbed.

use crate::load::Measured;
use crate::runner::Runner;
use crate::steal::CpuTimes;
use crate::subjects::Subject;
use crate::transfers::WrongBalance;
use anyhow::{Context, ensure};
use understudy_jepsen::note;

type Results = Vec<(Subject, Measured)>;

/// One measurement of each subject.
#[derive(Default)]
pub struct Round {
    pub results: Results,
    /// The results of Understudy's subjects with the program of `--baseline`.
    pub baseline: Results,
}

#[derive(Default)]
pub struct Rounds {
    pub kept: Vec<Round>,
    pub discarded: usize,
}

impl Rounds {
    /// Returns the subject's result in each round that was kept.
    pub fn results(&self, subject: Subject) -> Vec<Measured> {
        select(self.kept.iter().map(|round| &round.results), subject)
    }

    /// Like [`Rounds::results`], for the baseline. The list is empty if no baseline was measured.
    pub fn baseline(&self, subject: Subject) -> Vec<Measured> {
        select(self.kept.iter().map(|round| &round.baseline), subject)
    }
}

fn select<'a>(rounds: impl Iterator<Item = &'a Results>, subject: Subject) -> Vec<Measured> {
    let results = rounds.flatten().filter(|(one, _)| *one == subject);
    results.map(|(_, measured)| measured.clone()).collect()
}

pub struct Comparison {
    pub subjects: Vec<Subject>,
    pub runner: Runner,
    /// The runner with the program of `--baseline`.
    pub baseline: Option<Runner>,
}

impl Comparison {
    /// Measures rounds until `count` have been kept, or as many have had more than `steal_max` per cent of steal time.
    pub async fn run(mut self, count: usize, steal_max: u8) -> anyhow::Result<Rounds> {
        let mut rounds = Rounds::default();
        while rounds.kept.len() < count && rounds.discarded < count {
            let label = format!("round {}", rounds.kept.len() + rounds.discarded + 1);
            let before = CpuTimes::read()?;
            let round = self.measure_round(&label).await?;
            let steal = CpuTimes::read()?.steal_percent_since(before);
            note!("{label}: {steal:.1} % steal");
            if steal > f64::from(steal_max) {
                rounds.discarded += 1;
            } else {
                rounds.kept.push(round);
            }
        }
        ensure!(
            !rounds.kept.is_empty(),
            "every round had more than {steal_max} % steal; try again later, or raise --steal-max"
        );
        Ok(rounds)
    }

    /// The baseline repeats each series of Understudy's subjects at once, so that both programs meet the same conditions.
    async fn measure_round(&mut self, label: &str) -> anyhow::Result<Round> {
        let mut round = Round::default();
        let alike = |a: &Subject, b: &Subject| a.measures_understudy() == b.measures_understudy();
        for series in self.subjects.chunk_by(alike) {
            let results = measure_series(&mut self.runner, series, label).await?;
            round.results.extend(results);
            if let Some(baseline) = &mut self.baseline
                && series[0].measures_understudy()
            {
                let series = baseline.supported(series).await?;
                let results =
                    measure_series(baseline, &series, &format!("{label}, baseline")).await?;
                round.baseline.extend(results);
            }
        }
        Ok(round)
    }
}

/// Measures each subject once, and stops the last system.
async fn measure_series(
    runner: &mut Runner,
    subjects: &[Subject],
    label: &str,
) -> anyhow::Result<Results> {
    let mut results = Vec::new();
    for subject in subjects {
        let measured = measure(runner, *subject).await?;
        let (per_second, p50) = (measured.per_second, measured.p50_ms);
        match measured.took_ms {
            Some(took) => note!("{label}: {subject:?}: {took:.0} ms"),
            None => note!("{label}: {subject:?}: {per_second:.0} a second, p50 {p50:.2} ms"),
        }
        results.push((*subject, measured));
    }
    runner.stop();
    Ok(results)
}

/// Measures a subject. After an error it restarts the system and retries once, so that one failed request does not waste the run.
/// A wrong total is a bug, which a retry would hide.
async fn measure(runner: &mut Runner, subject: Subject) -> anyhow::Result<Measured> {
    let error = match runner.measure(subject).await {
        Ok(measured) => return Ok(measured),
        Err(error) if error.is::<WrongBalance>() => {
            return Err(error.context(format!("{subject:?}")));
        }
        Err(error) => error,
    };
    note!("{subject:?} failed, retrying on a new cluster: {error:#}");
    runner.stop();
    let retry = runner.measure(subject).await;
    retry.with_context(|| format!("{subject:?}"))
}
