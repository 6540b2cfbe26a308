//! The driver's part in transactions across shards: it carries the messages between primaries, and passes on the reads
//! that have to wait for locks. This mirrors `router.rs` and `reads.rs` in `node/server/src/shard/driver`.

use super::{DEADLINE, Product, context, needs_primary, node_of, now, server_of, shard_id};
use crate::algorithm::objects::Objects;
use crate::algorithm::sizes::size_of;
use crate::transaction::Transaction;
use crate::world::{Server, Shard, StepContext};
use bytes::Bytes;
use std::rc::Rc;
use understudy_protocol::shard::effect::{Caller, Freshness, Input, Read};
use understudy_protocol::shard::message::Message;
use understudy_protocol::transaction::Kind;

impl<const IN_SYNC: bool> Product<IN_SYNC> {
    /// Sends a message to the primary of another shard, or to a server that relays it.
    pub(super) fn route(
        &self,
        shard: Shard,
        mut message: Message,
        ctx: &mut StepContext<'_, (Shard, Message)>,
    ) {
        let (at, placement) = (ctx.at(), ctx.placement());
        let mut to = node_of(placement.primary(shard));
        if let Message::Transaction(message) = &mut message {
            let servers = (0..placement.servers()).map(Server);
            let running = servers.filter(|server| placement.is_up(*server));
            let nodes = || running.map(node_of).collect();
            to = message.route.next_hop(node_of(at), to, nodes);
        }
        let urgency = &self.hosts[at.0].urgency;
        let awaited = urgency.is_message_awaited(shard_id(shard), &message);
        let bytes = size_of(&message);
        ctx.send_to_shard(server_of(to), shard, bytes, (shard, message), awaited);
    }

    /// Returns a received message if it is for this server's replica, and charges the operations that it brings.
    pub(super) fn relay_or_accept(
        &self,
        shard: Shard,
        mut message: Message,
        ctx: &mut StepContext<'_, (Shard, Message)>,
    ) -> Option<Message> {
        if let Message::Transaction(received) = &mut message {
            if received.route.on_arrival() {
                self.route(shard, message, ctx);
                return None;
            }
            if let Kind::Prepare(prepare) = &received.kind {
                let ops = prepare.part.ops.iter();
                ctx.execute_on(ops.map(|op| Objects::object(op.key())));
            }
        }
        Some(message)
    }

    /// Returns the keys of a read that spans shards or meets a lock, and `None` for a read that can be served at once.
    pub(super) fn deferred_keys(
        &self,
        read: &Transaction,
        ctx: &StepContext<'_, (Shard, Message)>,
    ) -> Option<Vec<Bytes>> {
        if !self.clients.transactions || !needs_primary(read, ctx.placement()) {
            return None;
        }
        let host = &self.hosts[ctx.at().0];
        let replica = host.copies.get(shard_id(read.shard))?;
        let keys = Vec::from_iter(read.operations.iter().map(|it| self.objects.key(it.object)));
        let context = context(host, &self.clients, now(ctx));
        replica.must_defer_read(&context, &keys).then_some(keys)
    }

    pub(super) fn defer_read(
        &mut self,
        transaction: Rc<Transaction>,
        keys: Vec<Bytes>,
        ctx: &mut StepContext<'_, (Shard, Message)>,
    ) {
        let shard = transaction.shard;
        let read = Read {
            caller: Caller(self.waiting.put(transaction)),
            keys,
            range: None,
            freshness: Freshness::Unexpired,
            deadline: now(ctx) + DEADLINE,
        };
        self.step(shard, Input::Read(read), ctx);
    }
}
