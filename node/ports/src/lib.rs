//! What every process of Understudy has, whatever its role: settings, ports and connections, certificates and permissions, the log and
//! the metrics, and messages as the core's types.

// Who reaches the process, and what he may.
pub mod access;
pub mod identity;
pub mod listening;
pub mod ports;
pub mod share;
pub mod tls;
pub mod transport;

// Whom it reaches.
pub mod channels;
pub mod connector;
pub mod known_managers;

// What is said.
pub mod json;
pub mod reflection;
pub mod wire;

// The process itself.
pub mod admin;
pub mod clock;
pub mod config;
pub mod data_folder;
pub mod log_files;
pub mod machine;
pub mod process;
pub mod progress;
pub mod room_to_start;
pub mod stop;
pub mod telemetry;
pub mod traces;
