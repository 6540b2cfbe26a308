//! The client of the echo server, a gRPC server that responds to puts without storing them. The echo shows the minimum
//! cost of a put in a tonic server.

use crate::etcd_clients::connect;
use crate::load::Caller;
use anyhow::ensure;
use bytes::Bytes;
use tonic::transport::Channel;
use understudy_client::v1::objects_client::ObjectsClient;
use understudy_devcluster::measure::echo::{EchoProcess, Puts};

pub struct EchoCaller {
    stub: ObjectsClient<Channel>,
    puts: Puts,
}

/// Connects `count` callers, each with its own connection.
pub async fn callers(echo: &EchoProcess, count: usize) -> anyhow::Result<Vec<EchoCaller>> {
    let mut callers = Vec::new();
    for number in 0..count as u128 {
        let stub = ObjectsClient::new(connect(echo.endpoint.clone()).await?);
        let puts = Puts::new("lazy", number);
        callers.push(EchoCaller { stub, puts });
    }
    Ok(callers)
}

impl Caller for EchoCaller {
    async fn call(&mut self, key: &Bytes, value: &Bytes) -> anyhow::Result<()> {
        let mut put = self.puts.request(key.clone(), value.clone());
        (put.shard, put.answered_upto) = (Some(7), self.puts.sequence - 1);
        let outcome = self.stub.execute(put).await?.into_inner().outcome;
        ensure!(outcome.is_some(), "the echo's response has no outcome");
        Ok(())
    }
}
