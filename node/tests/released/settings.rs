//! Checks the names, types and bounds of the settings of every role. Defaults may change.

use crate::facts::{self, Facts};
use understudy_runtime::config::{
    AgentConfig, ClientConfig, ManagerConfig, NodeConfig, RelayConfig, described,
};

#[test]
fn settings_are_those_that_were_released() {
    let known = facts::recorded("settings.txt");
    let mut facts = Facts::new();
    for (role, settings) in [
        ("agent", described::<AgentConfig>()),
        ("client", described::<ClientConfig>()),
        ("manager", described::<ManagerConfig>()),
        ("node", described::<NodeConfig>()),
        ("relay", described::<RelayConfig>()),
    ] {
        for setting in settings {
            let name = format!("{role} {}", setting.key);
            facts.insert(format!("{name} has type {}", setting.default.type_str()));
            if !setting.default.is_integer() {
                continue;
            }
            // Wider bounds still include the recorded ones.
            let bounds = setting.bounds.unwrap_or(0..=u64::MAX);
            let accepts = format!("{name} accepts ");
            let earlier = known
                .iter()
                .filter_map(|fact| fact.strip_prefix(&accepts)?.parse().ok());
            for value in earlier.chain([*bounds.start(), *bounds.end()]) {
                if bounds.contains(&value) {
                    facts.insert(format!("{accepts}{value}"));
                }
            }
        }
    }
    facts::assert_recorded("settings.txt", &facts);
}
