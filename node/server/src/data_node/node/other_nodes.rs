//! Finds a shard's primary, and provides the connections and clients for calls to other nodes.

use super::{Node, without_redirect};
use understudy_proto::failure::{Advice, Applied, Failure, Reason};
use understudy_proto::limits::{INTERNAL_MESSAGE_BYTES_MAX, REQUEST_LOG_RESPONSE_BYTES_MAX};
use understudy_proto::v1::distribution_client::DistributionClient;
use understudy_proto::v1::request_log_client::RequestLogClient;
use understudy_proto::{NodeId, ShardId};
use understudy_protocol::tables::NodeState;
use understudy_runtime::channels::DedicatedChannels;
use understudy_runtime::identity::{Channel, ServerId};

impl Node {
    /// Returns the shard's primary if it is another node.
    pub(in crate::data_node) fn other_primary(&self, shard: ShardId) -> Option<NodeId> {
        self.directory
            .read()
            .primary(shard)
            .filter(|primary| *primary != self.me.node)
    }

    /// Returns the node to which a refused request can be forwarded: the primary, if that is another node and nothing
    /// ran here. The local replica may be behind, or on a failed disk.
    pub(in crate::data_node) fn forward_target(
        &self,
        shard: ShardId,
        failure: &Failure,
    ) -> Option<NodeId> {
        // `Follow` advises a retry at the server that the failure names, and `TryElsewhere` at any other server.
        let advice = failure.reason.advice();
        let may_help = matches!(advice, Advice::Follow | Advice::TryElsewhere);
        let ran_nowhere = failure.applied == Applied::No;
        self.other_primary(shard)
            .filter(|_| may_help && ran_nowhere && failure.reason != Reason::DeadlinePassed)
    }

    /// Returns the error for a call that failed here and is not forwarded. Only a caller that has refused forwarding
    /// gets a redirect.
    pub(in crate::data_node) fn local_refusal(
        &self,
        shard: ShardId,
        failure: Failure,
        may_forward: bool,
    ) -> Failure {
        let failure = self.with_primary(shard, failure);
        match may_forward {
            true => without_redirect(failure),
            false => failure,
        }
    }

    /// Adds the primary and its address to a `NotPrimary` failure, if they are known.
    pub(in crate::data_node) fn with_primary(&self, shard: ShardId, failure: Failure) -> Failure {
        if failure.reason != Reason::NotPrimary {
            return failure;
        }
        let directory = self.directory.read();
        let Some(entry) = directory.shard(shard) else {
            return failure;
        };
        let failure = failure
            .with("shard", shard.to_string())
            .with("epoch", entry.epoch.to_string());
        let Some(primary) = entry.primary.filter(|primary| primary.node != self.me.node) else {
            // The shard's row names this node or no node. This node or another will take over in a moment.
            return Failure {
                reason: Reason::NoPrimary,
                ..failure
            };
        };
        let failure = failure.with("primary", primary.node.to_string());
        match directory.public_address(primary.node, directory.site()) {
            Some(address) => failure.with("address", address),
            None => failure,
        }
    }

    /// Adds the address to the failure of a node that was not reached or did not respond, and suspects the link to it.
    pub(in crate::data_node) fn with_address(&self, node: NodeId, failure: Failure) -> Failure {
        let no_answer = self.suspect_link(node, &failure);
        let directory = self.directory.read();
        let address = directory.public_address(node, directory.site());
        match address.filter(|address| no_answer && !failure.message.contains(address)) {
            Some(address) => Failure {
                message: format!("{address}: {}", failure.message),
                ..failure
            },
            None => failure,
        }
    }

    pub(in crate::data_node) fn channel_to(&self, to: NodeId) -> Result<Channel, Failure> {
        let expected = ServerId::node(self.cluster, to);
        let channel = self.channels.get(&self.address_of(to)?, expected);
        channel.map_err(|why| Failure::no(Reason::PeerUnreachable, why))
    }

    /// Returns the connection for large messages.
    pub(in crate::data_node) fn transfer_channel(&self, to: NodeId) -> Result<Channel, Failure> {
        let channel = self
            .channels
            .for_transfers()
            .get(&self.address_of(to)?, ServerId::node(self.cluster, to));
        channel.map_err(|why| Failure::no(Reason::PeerUnreachable, why))
    }

    /// Returns a separate channel, for a stream that a reader may keep open indefinitely.
    pub(in crate::data_node) fn own_channel(
        &self,
        dedicated: &DedicatedChannels,
        to: NodeId,
    ) -> Result<Channel, Failure> {
        let channel = dedicated.get(&self.address_of(to)?, ServerId::node(self.cluster, to));
        channel.map_err(|why| Failure::no(Reason::PeerUnreachable, why))
    }

    fn address_of(&self, to: NodeId) -> Result<String, Failure> {
        let directory = self.directory.read();
        let address = directory.public_address(to, directory.site());
        address.ok_or_else(|| {
            Failure::no(
                Reason::PeerUnreachable,
                "the address of the primary is not known",
            )
        })
    }

    pub(in crate::data_node) fn request_log_client(
        &self,
        to: NodeId,
    ) -> Result<RequestLogClient<Channel>, Failure> {
        Ok(request_log_client(self.channel_to(to)?))
    }

    pub(in crate::data_node) fn distribution_client(
        &self,
        to: NodeId,
    ) -> Result<DistributionClient<Channel>, Failure> {
        Ok(distribution_client(self.channel_to(to)?))
    }

    /// Returns the other nodes, which may hold replicas or orphans.
    pub(in crate::data_node) fn others(&self) -> Vec<NodeId> {
        let directory = self.directory.read();
        let others = directory
            .nodes()
            .filter(|n| n.id != self.me.node && n.state != NodeState::Removed);
        others.map(|n| n.id).collect()
    }
}

pub(in crate::data_node) fn distribution_client(channel: Channel) -> DistributionClient<Channel> {
    DistributionClient::new(channel)
        .max_decoding_message_size(INTERNAL_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(INTERNAL_MESSAGE_BYTES_MAX)
}

pub(in crate::data_node) fn request_log_client(channel: Channel) -> RequestLogClient<Channel> {
    RequestLogClient::new(channel).max_decoding_message_size(REQUEST_LOG_RESPONSE_BYTES_MAX)
}
