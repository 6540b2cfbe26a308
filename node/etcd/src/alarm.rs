//! Alarms: a list that clients keep. They have no effect, and no node raises one: a full disk is refused by itself.

use crate::messages::etcdserverpb::alarm_request::AlarmAction;
use crate::messages::etcdserverpb::{AlarmMember, AlarmRequest, AlarmResponse, AlarmType};
use crate::namespace::ALARMS;
use crate::refusal::Stop;
use crate::state::Working;
use bytes::Bytes;
use understudy_proto::failure::Failure;

/// Each kind for more members than anybody has.
const ALARMS_MAX: usize = 256;

/// The answer has those that were asked for, raised or cleared.
pub fn alarm(state: &mut Working<'_>, asked: &AlarmRequest) -> Result<AlarmResponse, Stop> {
    let key = Bytes::from_static(ALARMS);
    let mut kept: AlarmResponse = state.own_message(&key)?.unwrap_or_default();
    let named = AlarmMember {
        member_id: asked.member_id,
        alarm: asked.alarm,
    };
    let has_kind = asked.alarm() != AlarmType::None;
    let alarms = match (asked.action(), kept.alarms.contains(&named)) {
        (AlarmAction::Get, _) => {
            kept.alarms
                .retain(|each| !has_kind || each.alarm == asked.alarm);
            kept.alarms
        }
        (AlarmAction::Activate, true) => vec![named],
        (AlarmAction::Activate, false) if has_kind => {
            kept.alarms.push(named);
            if kept.alarms.len() > ALARMS_MAX {
                return Err(Failure::too_large("alarms", kept.alarms.len(), ALARMS_MAX).into());
            }
            state.write_message(key, &kept);
            vec![named]
        }
        (AlarmAction::Deactivate, true) => {
            kept.alarms.retain(|each| *each != named);
            state.write_message(key, &kept);
            vec![named]
        }
        (_, false) => Vec::new(),
    };
    Ok(AlarmResponse {
        header: None,
        alarms,
    })
}
