//! Tests managers that join, leave or are lost, and how other processes find them.

mod descriptor_limit;
mod discovery;
pub mod lost;
mod membership;
mod one_left;
mod rejoin;
mod set_back;
