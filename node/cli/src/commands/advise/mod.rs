//! `understudy advise`: observes a namespace for a while, forecasts (simulates) it with the current and with
//! alternative settings, and prints the commands that would make it faster.
//!
//! The command changes nothing. If the forecast for the current settings disagrees with the measurements, it reports
//! that, names the traffic that the model lacks, and gives no advice.

mod changes;
mod model;
mod observed;
mod traffic;

use super::client::ClientFlags;
use super::exit::{CommandError, CommandResult, Exit};
use super::forecast::compute;
use super::output::{Rows, note};
use changes::{Change, alternatives, current_layout};
use model::{Layout, scenario};
use observed::{Observed, observe};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::time::Duration;
use traffic::Lack;
use understudy_client::v1::SiteUsage;
use understudy_forecast::result::{Response, SiteResponse, number};
use understudy_forecast::scenario::Costs;
use understudy_forecast::{Forecast, Scenario};
use understudy_runtime::machine::Machine;

/// The minimum number of observed requests for any advice.
const REQUESTS_MIN: u64 = 50;
/// The tolerated error of the forecast for the current settings, as a fraction of the measured latency. An error of up
/// to `ERROR_TOLERATED_MS` is always accepted.
const ERROR_MAX: f64 = 0.25;
const ERROR_TOLERATED_MS: f64 = 0.5;
/// The minimum relative uncertainty that is assumed for a forecast.
const UNCERTAINTY_MIN: f64 = 0.1;
/// The CPU utilisation below which requests do not queue for a processor.
const BUSY_MIN: f64 = 0.2;

/// Watch a namespace at work, and say which settings would make it faster.
///
/// Changes nothing. Exit status 1: the forecast of the present set-up is off, or the cluster is changing, and nothing is advised.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// How many seconds to watch
    #[arg(long = "for", value_name = "SECONDS", default_value_t = 60, value_parser = clap::value_parser!(u64).range(5..=3_600))]
    seconds: u64,
    /// What `understudy bench costs` printed on a machine like the nodes' [default: built-in costs]
    #[arg(long, value_name = "FILE")]
    costs: Option<PathBuf>,
    /// Also write the present cluster as a scenario for `understudy forecast`
    #[arg(long, value_name = "FILE")]
    scenario: Option<PathBuf>,
    #[command(flatten)]
    client: ClientFlags,
}

pub async fn run(args: Args) -> CommandResult {
    let costs = read_costs(args.costs.as_deref())?;
    let context = args.client.connect().await?;
    let observed = observe(&context, Duration::from_secs(args.seconds)).await?;
    for lack in observed.lacks() {
        note!("note: the model lacks {}", lack.what);
    }
    let requests = observed.requests();
    if requests < REQUESTS_MIN {
        let seconds = observed.seconds;
        let why = format!("{requests} requests that the model has came in {seconds:.0} s");
        let todo = "watch it for longer with --for, or while it is used";
        return Err(CommandError::new(
            Exit::Failed,
            "too little load for advice",
            why,
            todo,
        ));
    }
    if observed.without_site > 0 {
        note!(
            "note: {:.0} % of the requests name no site that has a node, and count as if they came from where they were answered",
            100.0 * observed.without_site as f64 / requests as f64
        );
    }
    let measured_costs = args.costs.is_some();
    let advice = tokio::task::spawn_blocking(move || advise(observed, costs, measured_costs));
    let advice = advice.await.expect("a forecast does not panic")?;
    if let Some(path) = &args.scenario {
        std::fs::write(path, &advice.scenario).map_err(|error| {
            let what = format!("{} cannot be written", path.display());
            CommandError::new(Exit::Failed, what, error.to_string(), "")
        })?;
    }
    if let Some(mismatch) = advice.mismatch() {
        return Err(mismatch);
    }
    context.output.print(&advice.json(), || advice.rows())?;
    for option in &advice.options {
        if !option.change.note.is_empty() {
            note!("note: {}: {}", option.change.what, option.change.note);
        }
    }
    if advice.options.is_empty() {
        note!("nothing that was tried is clearly better than the present set-up");
    }
    Ok(Exit::Done)
}

/// Reads the costs file, by parsing it as an otherwise empty scenario.
fn read_costs(path: Option<&Path>) -> Result<Costs, CommandError> {
    let (name, text) = match path {
        None => ("built in".to_string(), String::new()),
        Some(path) => {
            let name = path.display().to_string();
            let text = std::fs::read_to_string(path);
            let text = text.map_err(|error| CommandError::usage(format!("{name}: {error}"), ""))?;
            (name, text)
        }
    };
    // The dummy site goes after the file's text, so that errors have the right line numbers.
    let scenarios = Scenario::read(&name, &format!("{text}\n[site.a]\n"));
    let scenarios = scenarios.map_err(|errors| CommandError::usage(errors.to_string(), ""))?;
    Ok(scenarios[0].costs)
}

struct Advice {
    namespace: String,
    seconds: f64,
    /// The mean latencies as seen by clients.
    measured_read_ms: Option<f64>,
    measured_update_ms: Option<f64>,
    lacks: Vec<Lack>,
    /// True if transactions spanned shards, and so took locks.
    has_locks: bool,
    copies: Layout,
    /// The forecast for the current settings.
    current: Forecast,
    /// The changes that are improvements, best first.
    options: Vec<Choice>,
    scenario: String,
}

struct Choice {
    change: Change,
    forecast: Forecast,
    /// The gain in mean latency over all requests. `within_ms` is its uncertainty.
    gain_ms: f64,
    within_ms: f64,
}

fn advise(observed: Observed, costs: Costs, measured_costs: bool) -> Result<Advice, CommandError> {
    let copies = current_layout(&observed);
    let mut costs = Costs {
        sync_ms: sync_ms(&observed).unwrap_or(costs.sync_ms),
        ..costs
    };
    let mut current = forecast(&observed, &[scenario(&observed, &costs, &copies)])?.remove(0);
    if !measured_costs && let Some(factor) = cpu_factor(&observed, &current) {
        costs = costs.with_units(costs.of_units().map(|cost| cost * factor));
        current = forecast(&observed, &[scenario(&observed, &costs, &copies)])?.remove(0);
    }
    let mut advice = Advice {
        namespace: observed.namespace.clone(),
        seconds: observed.seconds,
        measured_read_ms: observed.read_ms(),
        measured_update_ms: observed.update_ms(),
        lacks: observed.lacks(),
        has_locks: observed.traffic(|it| it.updates_across_shards + it.reads_across_shards) > 0,
        scenario: scenario(&observed, &costs, &copies),
        options: Vec::new(),
        copies,
        current,
    };
    if advice.mismatch().is_some() {
        return Ok(advice);
    }
    let changes = alternatives(&observed);
    let texts = changes
        .iter()
        .map(|change| scenario(&observed, &costs, &change.copies));
    let forecasts = forecast(&observed, &texts.collect::<Vec<_>>())?;
    let all = changes.into_iter().zip(forecasts);
    let better = all.filter_map(|(change, forecast)| advice.compare(change, forecast));
    let mut options: Vec<Choice> = better.collect();
    options.sort_by(|a, b| b.gain_ms.total_cmp(&a.gain_ms));
    advice.options = options;
    Ok(advice)
}

/// Returns the mean sync time of the nodes' disks during the observation.
fn sync_ms(observed: &Observed) -> Option<f64> {
    let syncs: u64 = observed.nodes.iter().map(|node| node.syncs).sum();
    let us: u64 = observed.nodes.iter().map(|node| node.sync_us).sum();
    (syncs >= 10).then(|| us as f64 / 1e3 / syncs as f64)
}

/// Returns the factor by which the nodes' CPU time per request exceeds the forecast, or `None` if the CPUs are nearly
/// idle.
fn cpu_factor(observed: &Observed, current: &Forecast) -> Option<f64> {
    let used: f64 = observed.nodes.iter().map(|node| node.cpu_us).sum();
    let cores: u32 = observed.nodes.iter().map(|node| node.cores).sum();
    let requests: u64 = observed.nodes.iter().map(|node| node.requests).sum();
    let busy = used / 1e6 / observed.seconds / f64::from(cores.max(1));
    let forecast: f64 = current.cpu_us.values().sum();
    let factor = used / requests.max(1) as f64 / forecast.max(1.0);
    (busy >= BUSY_MIN).then(|| factor.clamp(0.1, 20.0))
}

fn forecast(observed: &Observed, texts: &[String]) -> Result<Vec<Forecast>, CommandError> {
    let mut scenarios = Vec::new();
    for text in texts {
        let read = Scenario::read("the namespace", text).map_err(|errors| {
            let what = "this set-up cannot be forecast";
            CommandError::new(Exit::Failed, what, errors.to_string(), "")
        })?;
        scenarios.extend(read);
    }
    let cores = Machine::current().processors();
    let mut forecasts = compute(&scenarios, cores);
    for Forecast {
        reads,
        updates,
        sites,
        ..
    } in &mut forecasts
    {
        let usage = (0..sites.len()).map(|site| observed.usage_from(Some(site)));
        let sites = Vec::from_iter(sites.iter().zip(usage));
        weigh(reads, &sites, |site, usage| {
            (site.reads.clone(), usage.reads)
        });
        weigh(updates, &sites, |site, usage| {
            (site.updates.clone(), usage.updates)
        });
    }
    Ok(forecasts)
}

/// Recomputes a mean with each site's observed number of such requests, because a scenario gives all sites the same share
/// of reads. Keeps the mean if the forecast has no sample for one of these sites.
fn weigh(
    all: &mut Option<Response>,
    sites: &[(&SiteResponse, SiteUsage)],
    select: fn(&SiteResponse, &SiteUsage) -> (Option<Response>, u64),
) {
    let sites = sites.iter().map(|(site, usage)| select(site, usage));
    let sites = sites.filter(|(_, count)| *count > 0);
    let count: u64 = sites.clone().map(|(_, count)| count).sum();
    let sum: Option<f64> = sites
        .map(|(times, count)| Some(times?.mean_ms * count as f64))
        .sum();
    if let (Some(all), Some(sum), 1..) = (all, sum, count) {
        all.mean_ms = sum / count as f64;
    }
}

/// Returns the mean latency over reads and updates, and its uncertainty.
fn mean_ms(forecast: &Forecast) -> (f64, f64) {
    let responses = [&forecast.reads, &forecast.updates].into_iter().flatten();
    let (mut sum, mut within, mut count) = (0.0, 0.0, 0.0);
    for response in responses {
        let weight = response.count as f64;
        sum += weight * response.mean_ms;
        within += weight
            * response
                .within_ms
                .unwrap_or(response.mean_ms * UNCERTAINTY_MIN);
        count += weight;
    }
    (sum / f64::max(count, 1.0), within / f64::max(count, 1.0))
}

impl Advice {
    /// Returns the kind, the measured time and the forecast time of updates and of reads, where both times are known.
    fn checks(&self) -> impl Iterator<Item = (&'static str, f64, f64)> {
        let both = [
            ("updates", self.measured_update_ms, &self.current.updates),
            ("reads", self.measured_read_ms, &self.current.reads),
        ];
        both.into_iter()
            .filter_map(|(kind, measured, times)| Some((kind, measured?, times.as_ref()?.mean_ms)))
    }

    /// Returns an error if the forecast for the current settings disagrees with the measurements.
    fn mismatch(&self) -> Option<CommandError> {
        let lacks = self.lacks.iter().filter(|lack| lack.matters);
        let mut lacks = Vec::from_iter(lacks.map(|lack| lack.what.as_str()));
        let why = match &self.current.overloaded {
            Some(overload) => format!(
                "by the forecast {} cannot carry this load",
                overload.resource
            ),
            None => {
                let (kind, measured, forecast) =
                    self.checks().find(|(_, measured, forecast)| {
                        (measured - forecast).abs() > (ERROR_MAX * measured).max(ERROR_TOLERATED_MS)
                    })?;
                if self.has_locks && measured > forecast {
                    lacks.push("any popular keys, for whose locks transactions across shards wait");
                }
                let (measured, forecast) = (number(measured), number(forecast));
                format!("{kind} take {measured} ms on average, and {forecast} ms by the forecast")
            }
        };
        let (why, todo) = match lacks.is_empty() {
            true => (
                why,
                "measure what a machine like the nodes' takes with `understudy bench costs`, and name the file with --costs",
            ),
            false => (
                format!("{why}; the model lacks {}", lacks.join("; ")),
                "run this again without that traffic, or save the model with --scenario and adjust it for a forecast",
            ),
        };
        let what = "the forecast of the present set-up is off, so nothing is advised";
        Some(CommandError::new(Exit::Failed, what, why, todo))
    }

    /// Returns `None` unless the change is a clear improvement.
    fn compare(&self, change: Change, changed: Forecast) -> Option<Choice> {
        if changed.overloaded.is_some() {
            return None;
        }
        let ((now_ms, now_within), (new_ms, new_within)) =
            (mean_ms(&self.current), mean_ms(&changed));
        // The relative error of the slowest kind of request matters most for the mean.
        let slowest = self.checks().max_by(|a, b| a.1.total_cmp(&b.1));
        let error = slowest.map_or(0.0, |(_, measured, forecast)| {
            (measured - forecast).abs() / measured
        });
        let gain_ms = now_ms - new_ms;
        let within_ms =
            error.max(UNCERTAINTY_MIN) * (gain_ms.abs() + new_ms) + now_within + new_within;
        let bytes = |forecast: &Forecast| forecast.traffic.between_servers.bytes_per_s;
        // Another replication format can save traffic without changing the latency.
        let other_format = change.copies.forward != self.copies.forward;
        let saves_traffic =
            other_format && bytes(&changed) < (1.0 - UNCERTAINTY_MIN) * bytes(&self.current);
        let better = gain_ms > within_ms || (saves_traffic && gain_ms > -UNCERTAINTY_MIN * now_ms);
        better.then_some(Choice {
            change,
            forecast: changed,
            gain_ms,
            within_ms,
        })
    }

    fn json(&self) -> Value {
        let options = self.options.iter().map(|option| {
            let mut document = summary_json(&option.forecast);
            document["change"] = json!(option.change.what);
            document["command"] = json!(option.change.command);
            document["note"] = json!(option.change.note);
            document["gain_ms"] = json!(option.gain_ms);
            document["within_ms"] = json!(option.within_ms);
            document
        });
        let mut present = summary_json(&self.current);
        present["measured_update_ms"] = json!(self.measured_update_ms);
        present["measured_read_ms"] = json!(self.measured_read_ms);
        json!({
            "namespace": self.namespace,
            "seconds": self.seconds,
            "present": present,
            "not_modelled": Vec::from_iter(self.lacks.iter().map(|lack| &lack.what)),
            "advice": options.collect::<Vec<_>>(),
        })
    }

    fn rows(&self) -> Rows {
        let mut rows = Rows::new([
            "CHANGE",
            "READ MS",
            "UPDATE MS",
            "GAIN MS",
            "BYTES/S",
            "COMMAND",
        ]);
        let none = || "-".to_string();
        let times = |forecast: &Forecast| {
            let both = [&forecast.reads, &forecast.updates];
            both.map(|times| {
                times
                    .as_ref()
                    .map_or_else(none, |times| number(times.mean_ms))
            })
        };
        let bytes = |forecast: &Forecast| number(forecast.traffic.between_servers.bytes_per_s);
        let [reads, updates] = times(&self.current);
        let now = "none: as it is".to_string();
        rows.row([now, reads, updates, none(), bytes(&self.current), none()]);
        for option in &self.options {
            let [reads, updates] = times(&option.forecast);
            let gain = format!("{} ± {}", number(option.gain_ms), number(option.within_ms));
            rows.row([
                option.change.what.clone(),
                reads,
                updates,
                gain,
                bytes(&option.forecast),
                option.change.command.clone(),
            ]);
        }
        rows
    }
}

fn summary_json(forecast: &Forecast) -> Value {
    let mean = |times: &Option<Response>| times.as_ref().map(|times| times.mean_ms);
    json!({
        "read_ms": mean(&forecast.reads),
        "update_ms": mean(&forecast.updates),
        "bytes_per_s": forecast.traffic.between_servers.bytes_per_s,
    })
}

#[cfg(test)]
mod tests {
    use super::observed::tests::observed;
    use super::traffic::tests::operation;
    use super::*;
    use understudy_client::v1::TrafficUsage;
    use understudy_client::v1::namespace_policy::Mode;
    use understudy_forecast::scenario::{Protocol, Updates};

    fn advice_for(observed: Observed) -> Advice {
        advise(observed, read_costs(None).unwrap(), false).unwrap_or_else(|error| panic!("{error}"))
    }

    fn traffic(observed: &mut Observed, node: usize) -> &mut TrafficUsage {
        observed.nodes[node].traffic.as_mut().unwrap()
    }

    #[test]
    fn primaries_far_from_the_writers_are_advised_to_follow_them() {
        let costs = read_costs(None).unwrap();
        let advice = advise(observed(), costs, false).unwrap_or_else(|error| panic!("{error}"));
        assert_eq!(advice.mismatch(), None);
        let best = &advice.options[0];
        assert!(
            best.change
                .command
                .ends_with("alter shop --primary-near-writers")
        );
        // The gain is one round trip between the sites.
        let (least, most) = (best.gain_ms - best.within_ms, best.gain_ms + best.within_ms);
        assert!(
            least < 40.0 && 40.0 < most && least > 20.0,
            "{least} to {most}"
        );
        let commands = advice.options.iter().map(|option| &option.change.command);
        assert!(!commands.clone().any(|command| command.contains("in_sync")));
    }

    #[test]
    fn the_scenario_keeps_the_namespaces_min_in_sync() {
        let mut observed = observed();
        observed.policy.min_in_sync = 3;
        let costs = read_costs(None).unwrap();
        let text = scenario(&observed, &costs, &current_layout(&observed));
        let scenarios = Scenario::read("advise", &text).unwrap();
        assert_eq!(scenarios[0].replication.min_in_sync, 3);
    }

    #[test]
    fn an_inaccurate_forecast_gives_no_advice() {
        let mut observed = observed();
        observed.nodes[0].update_us *= 20;
        let costs = read_costs(None).unwrap();
        let advice = advise(observed, costs, false).unwrap_or_else(|error| panic!("{error}"));
        let off = advice.mismatch().expect("it is off").to_string();
        assert!(off.contains("updates take 74.2 ms on average"), "{off}");
        assert!(off.contains("bench costs") && advice.options.is_empty());
    }

    #[test]
    fn slow_reads_are_blamed_on_the_traffic_that_the_model_lacks() {
        let mut observed = observed();
        traffic(&mut observed, 0).operations = vec![
            operation("get", 3_000, 90_000_000),
            operation("scan", 500, 0),
        ];
        let off = advice_for(observed)
            .mismatch()
            .expect("it is off")
            .to_string();
        assert!(off.contains("reads take 70.2 ms on average"), "{off}");
        assert!(
            off.contains("500 scans") && !off.contains("bench costs"),
            "{off}"
        );
    }

    #[test]
    fn sites_may_have_different_shares_of_reads() {
        let mut observed = observed();
        let usage = &mut observed.nodes[0].usage;
        let far = usage.get_mut(&2).unwrap();
        let near = SiteUsage {
            reads: std::mem::take(&mut far.reads),
            keys: std::mem::take(&mut far.keys),
            ..SiteUsage::default()
        };
        usage.insert(0, near);
        traffic(&mut observed, 0).operations = vec![operation("get", 3_000, 150_000)];
        assert_eq!(advice_for(observed).mismatch(), None);
    }

    #[test]
    fn transfers_across_shards_and_forwarded_http_requests_are_modelled() {
        let mut observed = observed();
        observed.policy.set_mode(Mode::InSync);
        observed.policy.transactions = Some(true);
        traffic(&mut observed, 0).updates_across_shards = 2_813;
        *traffic(&mut observed, 1) = TrafficUsage {
            operations: vec![
                operation("get", 3_000, 121_000_000),
                operation("txn", 3_000, 0),
            ],
            http_requests: 6_000,
            forwarded_requests: 6_000,
            ..TrafficUsage::default()
        };
        // Each of the two commits waits for the far replica.
        observed.nodes[0].update_us = 3_000 * 82_000;
        let advice = advice_for(observed.clone());
        assert_eq!(advice.mismatch(), None);
        assert!(advice.lacks.is_empty());
        let scenario = Scenario::read("advise", &advice.scenario)
            .unwrap()
            .remove(0);
        assert_eq!(
            (scenario.load.protocol, scenario.replication.updates),
            (Protocol::Http, Updates::Forward)
        );
        assert_eq!(
            (
                scenario.load.across_shards,
                scenario.load.reads_across_shards
            ),
            (1.0, 0.0)
        );

        observed.nodes[0].update_us *= 3;
        let off = advice_for(observed)
            .mismatch()
            .expect("it is off")
            .to_string();
        assert!(
            off.contains("popular keys") && !off.contains("bench costs"),
            "{off}"
        );
    }
}
