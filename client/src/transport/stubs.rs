//! Creates the gRPC stubs with their message size limits.

use super::channel::Channel;
use understudy_proto::limits::{
    INTERNAL_MESSAGE_BYTES_MAX, PUBLIC_MESSAGE_BYTES_MAX, REQUEST_LOG_RESPONSE_BYTES_MAX,
};
use understudy_proto::v1::distribution_client::DistributionClient;
use understudy_proto::v1::objects_client::ObjectsClient;
use understudy_proto::v1::request_log_client::RequestLogClient;

/// One object, or the changes of one record, can be larger than a request, and cannot be split.
pub(crate) fn objects(channel: Channel) -> ObjectsClient<Channel> {
    ObjectsClient::new(channel)
        .max_decoding_message_size(INTERNAL_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(PUBLIC_MESSAGE_BYTES_MAX)
}

/// Returns the stub for the request log, whose responses hold complete records with old and new values.
pub(crate) fn request_log(channel: Channel) -> RequestLogClient<Channel> {
    RequestLogClient::new(channel).max_decoding_message_size(REQUEST_LOG_RESPONSE_BYTES_MAX)
}

/// Returns the stub for distributions, whose responses hold complete objects that may have several large components.
pub(crate) fn distribution(channel: Channel) -> DistributionClient<Channel> {
    DistributionClient::new(channel).max_decoding_message_size(4 * PUBLIC_MESSAGE_BYTES_MAX)
}
