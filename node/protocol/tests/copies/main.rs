//! The copies that one driver drives (`copies`).

mod bounds;
mod process;
mod rows;
