//! Fits the cost model to this machine, so that a forecast uses as much CPU time as a measured load did.
//!
//! `understudy bench costs` measures over loopback. Here each packet also passes through the harness's network, which
//! can cost more than the message itself. That cost is charged to both endpoints.

use super::compare::Conditions;
use super::load::Sample;
use understudy_forecast::scenario::Costs;

/// The number of fitting rounds. Thread wake-ups, and therefore batching, depend slightly on the costs themselves.
const ROUNDS: usize = 5;
/// The lower bound of a fitted cost.
const COST_MIN_US: f64 = 1.0;

/// Returns the costs that reproduce `sample`, which was measured under `conditions`.
pub fn calibrated(conditions: &Conditions, sample: &Sample) -> anyhow::Result<Costs> {
    let mut conditions = conditions.clone();
    for _ in 0..ROUNDS {
        let forecast = conditions.forecast()?;
        let server_messages = forecast.traffic.between_servers.messages_per_s;
        let server_messages = server_messages / forecast.transactions_per_s;
        // The network's cost per message. A transaction has two client messages (request and response), plus the
        // messages between servers.
        let hop_us = sample.network_us / (2.0 + server_messages);
        let cpu_us = |part: &str| forecast.cpu_us[part];
        let servers = sample.server_us + sample.network_us - hop_us;
        let other_us =
            cpu_us("threads") + cpu_us("transactions") + cpu_us("store") + cpu_us("replication");
        let factor = (servers - other_us) / cpu_us("transport");
        let clients = sample.client_us + hop_us - cpu_us("clients");
        let costs = &mut conditions.costs;
        costs.message_us = (costs.message_us * factor).max(COST_MIN_US);
        costs.client_us = (costs.client_us + clients).max(COST_MIN_US);
    }
    let costs = conditions.costs;
    Ok(Costs {
        message_us: costs.message_us.round(),
        client_us: costs.client_us.round(),
        ..costs
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Uses a forecast as the measurement, so calibration must find the costs of that forecast.
    #[test]
    fn calibration_recovers_known_costs() {
        let known = "[costs]\nmessage_us = 50\nclient_us = 70\n";
        let mut conditions = Conditions::closed("lazy", 0, 16, costs(known));
        let forecast = conditions.forecast().unwrap();
        let servers: f64 = forecast.cpu_us.values().sum();
        let clients = forecast.cpu_us["clients"];
        let sample = Sample {
            server_us: servers - clients,
            client_us: clients,
            ..Sample::default()
        };
        conditions.costs = costs("[costs]\nmessage_us = 10\n");
        let found = calibrated(&conditions, &sample).unwrap();
        assert!((found.message_us - 50.0).abs() <= 5.0, "{found}");
        assert!((found.client_us - 70.0).abs() <= 1.0, "{found}");
    }

    fn costs(text: &str) -> Costs {
        let scenarios = understudy_forecast::Scenario::read("known", &format!("{text}[site.a]"));
        scenarios.unwrap()[0].costs
    }
}
