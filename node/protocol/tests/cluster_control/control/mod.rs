//! The controllers: one test for each rule, and a random walk over a modelled cluster.

mod cuts;
mod forced;
mod former;
mod node;
mod operators;
mod rebalancing;
mod recovery;
mod rules;
mod sites;
mod walk;
mod world;

pub(crate) use world::Rng;
