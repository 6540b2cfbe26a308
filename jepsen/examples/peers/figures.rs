//! The figures that a row can show: their names, and how each is derived from a measurement.

use crate::load::Measured;

/// The number of replicas in every system.
const COPIES: f64 = 3.0;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Figure {
    PerSecond,
    P50,
    P99,
    ServerCpu,
    ClientCpu,
    Sent,
    Stored,
    OnDisk,
    Syncs,
    Segments,
    Requests,
    DiskRate,
    ValueRate,
    /// Server CPU usage as a percentage of one core.
    ServerShare,
    /// The percentage of the server CPU time that drain, flush and compaction take.
    MaintenanceShare,
    Memory,
    NodeMemory,
    Elapsed,
    First,
    FirstServerCpu,
    /// The lowest number of requests that one client completed.
    FewestOfClient,
    MostOfClient,
}

impl Figure {
    /// Returns the table heading and the JSON name.
    pub fn names(self) -> (&'static str, &'static str) {
        match self {
            Figure::PerSecond => ("per second", "per_second"),
            Figure::P50 => ("p50 ms", "p50_ms"),
            Figure::P99 => ("p99 ms", "p99_ms"),
            Figure::ServerCpu => ("server CPU us", "server_cpu_us"),
            Figure::ClientCpu => ("client CPU us", "client_cpu_us"),
            Figure::Sent => ("B sent", "sent_bytes"),
            Figure::Stored => ("B stored", "stored_bytes"),
            Figure::OnDisk => ("B on disk", "disk_bytes"),
            Figure::Syncs => ("syncs", "syncs"),
            Figure::Segments => ("TCP segments", "tcp_segments"),
            Figure::Requests => ("requests", "requests"),
            Figure::DiskRate => ("MB/s on disk", "disk_mb_per_second"),
            Figure::ValueRate => ("MB/s of values", "value_mb_per_second"),
            Figure::ServerShare => ("server CPU %", "server_cpu_percent"),
            Figure::MaintenanceShare => ("RocksDB CPU %", "maintenance_cpu_percent"),
            Figure::Memory => ("MB in memory", "resident_mb"),
            Figure::NodeMemory => ("MB of a node", "node_resident_mb"),
            Figure::Elapsed => ("ms in all", "took_ms"),
            Figure::First => ("first: ms", "first_ms"),
            Figure::FirstServerCpu => ("first: CPU ms", "first_server_cpu_ms"),
            Figure::FewestOfClient => ("client: fewest", "client_requests_min"),
            Figure::MostOfClient => ("client: most", "client_requests_max"),
        }
    }

    pub fn extract(self, measured: &Measured) -> Option<f64> {
        let megabytes = |bytes: f64| bytes * measured.per_second / 1e6;
        match self {
            Figure::PerSecond => Some(measured.per_second),
            Figure::P50 => Some(measured.p50_ms),
            Figure::P99 => Some(measured.p99_ms),
            Figure::ServerCpu => measured.server_cpu_us,
            Figure::ClientCpu => measured.client_cpu_us,
            Figure::Sent => measured.sent_bytes,
            Figure::Stored => measured.stored_bytes,
            Figure::OnDisk => Some(measured.disk_bytes / COPIES),
            Figure::Syncs => measured.syncs,
            Figure::Segments => Some(measured.segments),
            Figure::Requests => measured.requests,
            Figure::DiskRate => Some(megabytes(measured.disk_bytes)),
            Figure::ValueRate => measured.value_bytes.map(megabytes),
            Figure::ServerShare => measured
                .server_cpu_us
                .map(|us| us * measured.per_second / 1e4),
            Figure::MaintenanceShare => {
                let server_cpu = measured.server_cpu_us.filter(|us| *us > 0.0)?;
                Some(100.0 * measured.maintenance_cpu_us? / server_cpu)
            }
            Figure::Memory => measured.resident_bytes.map(|bytes| bytes / 1e6),
            Figure::NodeMemory => measured.node_resident_bytes.map(|bytes| bytes / 1e6),
            Figure::Elapsed => measured.took_ms,
            Figure::First => measured.first_ms,
            Figure::FirstServerCpu => measured.first_server_cpu_ms,
            Figure::FewestOfClient => measured.client_requests_min.map(|count| count as f64),
            Figure::MostOfClient => measured.client_requests_max.map(|count| count as f64),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn measured(per_second: f64) -> Measured {
        Measured {
            per_second,
            disk_bytes: 6e6,
            ..Measured::default()
        }
    }

    #[test]
    fn disk_rate_covers_all_replicas_and_disk_bytes_cover_one() {
        let measured = measured(2.0);
        assert_eq!(Figure::DiskRate.extract(&measured), Some(12.0));
        assert_eq!(Figure::OnDisk.extract(&measured), Some(2e6));
        assert_eq!(Figure::ValueRate.extract(&measured), None);
    }
}
