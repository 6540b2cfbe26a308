//! Keeps the harness's network thread, which relays the packets between sites, from disturbing a measurement.

use crate::kernel;
use crate::network::Network;
use crate::note;
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};
use understudy_devcluster::measure::statistics::upper_median;
use understudy_devcluster::testbed::Processors;

const PROBES: usize = 101;
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Moves the relay to the clients' processor, where it runs before the clients.
pub fn isolate(network: &Network, processors: Processors) -> anyhow::Result<()> {
    let id = network.thread_id;
    processors.join_clients(Some(id))?;
    if let Err(error) = kernel::make_real_time(id) {
        note!(
            "warning: packets will wait for the clients, because the relay gets no real-time priority: {error}"
        );
    }
    Ok(())
}

/// Returns the time that the relay takes for a packet. The kernel answers a connection request, so no server takes part.
pub fn latency_ms(server: SocketAddr) -> anyhow::Result<f64> {
    let probe = |_| {
        let began = Instant::now();
        let _stream = TcpStream::connect_timeout(&server, PROBE_TIMEOUT)?;
        Ok(began.elapsed().as_secs_f64() * 1e3 / 2.0)
    };
    let times: anyhow::Result<Vec<f64>> = (0..PROBES).map(probe).collect();
    Ok(upper_median(times?.into_iter()))
}
