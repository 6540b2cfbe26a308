//! Tests replicas that join, leave, move, lag behind and are compared.

mod catch_up;
mod drain;
mod lost_store;
mod mode_change;
mod near_writers;
mod safety;
mod slow_link;
mod verify;
