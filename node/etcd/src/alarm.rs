//! etcd's alarms, as a list that clients maintain. Alarms only fail the health probes. No node raises one: a node with
//! a full disk refuses writes on its own.

use crate::messages::etcdserverpb::alarm_request::AlarmAction;
use crate::messages::etcdserverpb::{AlarmMember, AlarmRequest, AlarmResponse, AlarmType};
use crate::namespace::ALARMS;
use crate::refusal::Abort;
use crate::state::Overlay;
use bytes::Bytes;
use understudy_proto::failure::Failure;

/// Enough for every alarm type on more members than any real cluster has.
const ALARMS_MAX: usize = 256;

/// Lists, raises or clears alarms. The response has the alarms concerned.
pub fn alarm(state: &mut Overlay<'_>, request: &AlarmRequest) -> Result<AlarmResponse, Abort> {
    let key = Bytes::from_static(ALARMS);
    let mut stored: AlarmResponse = state.read_message(&key)?.unwrap_or_default();
    let requested = AlarmMember {
        member_id: request.member_id,
        alarm: request.alarm,
    };
    let has_kind = request.alarm() != AlarmType::None;
    let alarms = match (request.action(), stored.alarms.contains(&requested)) {
        (AlarmAction::Get, _) => {
            stored
                .alarms
                .retain(|each| !has_kind || each.alarm == request.alarm);
            stored.alarms
        }
        (AlarmAction::Activate, true) => vec![requested],
        (AlarmAction::Activate, false) if has_kind => {
            stored.alarms.push(requested);
            if stored.alarms.len() > ALARMS_MAX {
                return Err(Failure::too_large("alarms", stored.alarms.len(), ALARMS_MAX).into());
            }
            state.write_message(key, &stored);
            vec![requested]
        }
        (AlarmAction::Deactivate, true) => {
            stored.alarms.retain(|each| *each != requested);
            state.write_message(key, &stored);
            vec![requested]
        }
        (_, false) => Vec::new(),
    };
    Ok(AlarmResponse {
        header: None,
        alarms,
    })
}
