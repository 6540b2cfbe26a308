//! The way of a message between two primaries. If the link between their nodes is broken, a third node relays the message.

use crate::codec::{Malformed, Put, Reader};
use understudy_proto::NodeId;

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Route {
    #[default]
    Direct,
    /// Through a relay that the sending node selects by this number. Consecutive numbers select different nodes.
    ViaAny(usize),
    Via(NodeId),
    /// This node has relayed the message. No message is relayed twice.
    RelayedBy(NodeId),
}

impl Route {
    /// Returns the node to which `me` sends a message for `primary`, and updates the route. `nodes` lists the running nodes.
    #[inline]
    pub fn next_hop(
        &mut self,
        me: NodeId,
        primary: NodeId,
        nodes: impl FnOnce() -> Vec<NodeId>,
    ) -> NodeId {
        let is_third = |node: &NodeId| me != primary && ![me, primary].contains(node);
        let relay = match *self {
            Route::Direct | Route::RelayedBy(_) => return primary,
            Route::Via(node) => Some(node).filter(is_third),
            Route::ViaAny(number) => {
                let others = Vec::from_iter(nodes().into_iter().filter(is_third));
                number.checked_rem(others.len()).map(|at| others[at])
            }
        };
        *self = relay.map_or(Route::Direct, Route::Via);
        relay.unwrap_or(primary)
    }

    /// Returns whether the receiving node has to pass the message on, and updates the route.
    pub fn on_arrival(&mut self) -> bool {
        let Route::Via(relay) = *self else {
            return false;
        };
        *self = Route::RelayedBy(relay);
        true
    }

    /// Returns the way back for a message that has arrived on this route.
    pub fn reversed(self) -> Route {
        match self {
            Route::RelayedBy(relay) => Route::Via(relay),
            _ => Route::Direct,
        }
    }

    pub(super) fn encode(self, out: &mut Vec<u8>) {
        if let Route::Via(relay) | Route::RelayedBy(relay) = self {
            out.push(matches!(self, Route::RelayedBy(_)).into());
            out.put_varint(relay.0);
        }
    }

    pub(super) fn decode(reader: &mut Reader) -> Result<Route, Malformed> {
        if reader.remaining() == 0 {
            return Ok(Route::Direct);
        }
        Ok(match (reader.bool()?, NodeId(reader.varint()?)) {
            (false, relay) => Route::Via(relay),
            (true, relay) => Route::RelayedBy(relay),
        })
    }
}
