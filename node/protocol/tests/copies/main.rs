//! The copies that one driver drives (`copies`).

mod bounds;
mod catching_up;
mod process;
mod rows;
mod slow_links;
