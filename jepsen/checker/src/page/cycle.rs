//! Draws a cycle of transactions as a ring, next to a sentence for each edge.

use super::checked::Checked;
use super::tables::omitted;
use super::text::{cut, sentence};
use crate::elle::CycleEdge;
use maud::{Html, html};
use std::f64::consts::{PI, TAU};

/// The nodes that fit on the ring. In a longer cycle, the last node stands for all remaining transactions.
const NODES_MAX: usize = 6;
const SENTENCES_MAX: usize = 50;
/// Sizes in pixels.
const RING_RADIUS: f64 = 88.0;
const NODE_RADIUS: f64 = 30.0;

pub(super) fn draw(checked: &Checked, edges: &[CycleEdge]) -> Html {
    html! {
        section #proof {
            div.heading { h2 { "The cycle that proves it" } p { "An arrow means “must come before”" } }
            div.cycle {
                (ring(edges))
                ol.dense[edges.len() > 3] {
                    @for edge in edges.iter().take(SENTENCES_MAX) {
                        @let operation = checked.operation(edge.from);
                        li {
                            div.bar title=(checked.label(operation, 300)) {
                                b { "T" (edge.from) } " " code { (checked.label(operation, 90)) } " "
                                small { (checked.client(operation)) ", " (checked.circumstances(operation)) }
                            }
                            p.edge { b { "↓ " (edge.kind) } " " (sentence(&checked.resolve(&edge.sentence))) }
                        }
                    }
                }
            }
            (omitted(edges.len(), SENTENCES_MAX))
        }
    }
}

fn ring(edges: &[CycleEdge]) -> Html {
    let nodes = edges.len().min(NODES_MAX);
    let step = TAU / nodes as f64;
    let point = |angle: f64, radius: f64| {
        (
            (radius * angle.cos()).round(),
            (radius * angle.sin()).round(),
        )
    };
    let clearance = (NODE_RADIUS + 4.0) / RING_RADIUS;
    html! {
        svg viewBox="-165 -122 330 244" role="img" aria-label="The cycle of transactions" {
            marker #arrow viewBox="0 0 10 10" refX="8" refY="5" markerWidth="5" markerHeight="5" orient="auto" {
                path d="M0 0L10 5L0 10z" {}
            }
            @for (index, edge) in edges.iter().take(nodes).enumerate() {
                @let angle = PI + step * index as f64;
                @let is_rest = index + 1 == nodes && edges.len() > nodes;
                @let (from, to) = (point(angle + clearance, RING_RADIUS), point(angle + step - clearance, RING_RADIUS));
                @let large = u8::from(nodes == 1);
                path.arc marker-end="url(#arrow)"
                    d=(format!("M{} {}A{RING_RADIUS} {RING_RADIUS} 0 {large} 1 {} {}", from.0, from.1, to.0, to.1)) {}
                @let (x, y) = point(angle, RING_RADIUS);
                circle cx=(x) cy=(y) r=(NODE_RADIUS) {}
                text x=(x) y=(y) { @if is_rest { "+" (edges.len() - index) } @else { "T" (edge.from) } }
                @if !is_rest {
                    @let middle = angle + step / 2.0;
                    @let (x, y) = point(middle, RING_RADIUS + 20.0);
                    text.kind x=((x + middle.cos() * 3.0 * edge.kind.len() as f64).round()) y=(y) { (cut(edge.kind, 8)) }
                }
            }
        }
    }
}
