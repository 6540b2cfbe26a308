//! Measures all subjects in turn, several times, and discards the rounds that the host of a virtual machine has disturbed.

use crate::figures::Measured;
use crate::payments::WrongBalance;
use crate::runner::Runner;
use crate::steal::CpuTimes;
use crate::subjects::{Load, Subject};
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
    pub async fn run(self, count: usize, steal_max: u8) -> anyhow::Result<Rounds> {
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

    /// The baseline repeats each of Understudy's subjects at once, so that both programs meet the same conditions.
    async fn measure_round(&self, label: &str) -> anyhow::Result<Round> {
        let mut round = Round::default();
        for &subject in &self.subjects {
            let measured = measure(&self.runner, subject, label).await?;
            round.results.push((subject, measured));
            if let Some(baseline) = &self.baseline
                && baseline.supports(subject).await?
            {
                let measured = measure(baseline, subject, &format!("{label}, baseline")).await?;
                round.baseline.push((subject, measured));
            }
        }
        Ok(round)
    }
}

/// Measures a subject. After an error it retries once, so that one failed request does not waste the run. A wrong balance or a failed case
/// is a bug, which a retry would hide.
async fn measure(runner: &Runner, subject: Subject, label: &str) -> anyhow::Result<Measured> {
    let is_case = matches!(subject, Subject::Understudy(Load::Case(_)));
    let measured = match runner.measure(subject).await {
        Err(error) if !is_case && !error.is::<WrongBalance>() => {
            note!("{subject:?} failed, retrying on a new cluster: {error:#}");
            runner.measure(subject).await
        }
        first => first,
    };
    let measured = measured.with_context(|| format!("{subject:?}"))?;
    let (figure, value) = measured[0];
    note!("{label}: {subject:?}: {figure}: {value:.1}");
    Ok(measured)
}
