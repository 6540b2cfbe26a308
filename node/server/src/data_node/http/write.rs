//! Executes HTTP writes: chooses the request id, and applies the conditional headers.

use super::Services;
use super::conditional::Conditions;
use super::idempotency::WriteId;
use super::response::{ApiError, Executed};
use crate::data_node::services::objects::CallContext;
use bytes::Bytes;
use understudy_client::{Found, Outcome};
use understudy_proto::LogPosition;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::{self, precondition};
use understudy_protocol::shard::forwarding::needs_new_id;
use understudy_runtime::clock;
use understudy_wire::deadline::deadline_ms;

impl Services {
    /// Executes a write of the object `key`, if the conditional headers hold.
    pub(super) async fn write_object(
        &self,
        caller: CallContext,
        id: WriteId,
        key: &Bytes,
        conditions: &Conditions,
        mut req: v1::ExecuteRequest,
    ) -> Result<Executed, ApiError> {
        match conditions.preconditions() {
            Ok(kinds) => add_preconditions(&mut req, key, kinds),
            Err(header) => {
                return Box::pin(self.read_and_write(caller, id, key, (header, conditions), req))
                    .await;
            }
        }
        self.write(caller, id, req).await
    }

    /// Executes a write with a conditional header that preconditions cannot express.
    async fn read_and_write(
        &self,
        caller: CallContext,
        id: WriteId,
        key: &Bytes,
        (header, conditions): (&str, &Conditions),
        mut req: v1::ExecuteRequest,
    ) -> Result<Executed, ApiError> {
        // The preconditions depend on a read from here on. A retry would read another state, and so have other content.
        if !matches!(id, WriteId::Generated) {
            let why = format!(
                "with Idempotency-Key or request_id, If-Match takes * or one entity tag, and If-None-Match takes only *; change the header {header}"
            );
            return Err(Failure::field(header, why).into());
        }
        let began = clock::now();
        let current = self.position_of(&caller, key, &req).await?;
        let spent_ms = clock::now().since(began).0 / 1_000;
        // A deadline of 0 would mean the default.
        req.deadline_ms = deadline_ms(req.deadline_ms).saturating_sub(spent_ms).max(1) as u32;
        let added_at = req.preconditions.len();
        add_preconditions(&mut req, key, conditions.preconditions_at(current));
        let executed = self.write(caller, id, req).await?;
        let written = &executed.detailed.written;
        let has_changed = conditions.hold(current)
            && written.declined.is_none()
            && matches!(written.outcome, Outcome::ConditionFailed { index } if index as usize == added_at);
        if has_changed {
            // The header may hold for the new state too, so 412 could be wrong.
            let why = format!("the object changed while {header} was checked; retry the request");
            return Err(Failure::no(Reason::Overloaded, why).into());
        }
        Ok(executed)
    }

    /// Reads the log position of the object's last write from the primary. Returns `None` if the object is absent.
    async fn position_of(
        &self,
        caller: &CallContext,
        key: &Bytes,
        write: &v1::ExecuteRequest,
    ) -> Result<Option<LogPosition>, ApiError> {
        let mut req = v1::ReadRequest {
            namespace: write.namespace.clone(),
            keys: vec![key.clone()],
            level: v1::ReadLevel::Primary.into(),
            deadline_ms: write.deadline_ms,
            ..v1::ReadRequest::default()
        };
        let response = self.objects.serve_read(caller, &mut req).await?;
        let found = Found::from_wire(response);
        let object = found.objects.into_iter().next().flatten();
        Ok(object.map(|object| object.pair))
    }

    /// Executes a write. The service retries it until its deadline, for example during a failover.
    pub(super) async fn write(
        &self,
        caller: CallContext,
        id: WriteId,
        mut req: v1::ExecuteRequest,
    ) -> Result<Executed, ApiError> {
        req.wait = true;
        let owner = caller.caller.owner().unwrap_or_default();
        let (mut request_id, mut retry) = match id {
            WriteId::Given(id) => (id, None),
            WriteId::Generated => (self.ids.take(owner), Some(Box::new(req.clone()))),
        };
        loop {
            req.request_id = Some(understudy_wire::request_id(request_id));
            let response = self.objects.serve_write(caller.clone(), req).await;
            let failure =
                match response.and_then(|response| Executed::from_wire(response, request_id)) {
                    Ok(executed) => return Ok(executed),
                    Err(failure) => failure,
                };
            // The id is new, so nothing ran under it, and another id is safe. If the node had sent the request twice, the
            // refusal would have another reason.
            let Some(retry) = retry.take().filter(|_| needs_new_id(&failure)) else {
                // The port's outermost layer accounts for the earlier attempts of a caller that has chosen the id.
                let mut error = ApiError::from(match id {
                    WriteId::Given(_) => failure,
                    WriteId::Generated => failure.for_request(false),
                });
                error.0.request_id = Some(request_id.to_string());
                return Err(error);
            };
            let time_ms = failure.metadata.get("table_time_ms");
            let time_ms = time_ms.and_then(|it| it.parse().ok());
            self.ids.replace(owner, request_id.client, time_ms);
            (request_id, req) = (self.ids.take(owner), *retry);
        }
    }
}

fn add_preconditions(req: &mut v1::ExecuteRequest, key: &Bytes, kinds: Vec<precondition::Kind>) {
    let condition = |kind| v1::Precondition {
        key: key.clone(),
        kind: Some(kind),
    };
    req.preconditions.extend(kinds.into_iter().map(condition));
}
