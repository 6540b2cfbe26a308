//! The controllers: one test for each rule, and examples of rebalancing in a modelled cluster.

mod cuts;
mod forced;
mod node;
mod rebalancing;
mod rules;
mod sites;
mod world;

pub(crate) use world::Rng;
