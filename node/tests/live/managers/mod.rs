//! Tests managers that join, leave or are lost, and how other processes find them.

mod come_and_go;
mod few_files;
mod found;
mod lost;
mod one_left;
mod rejoin;
mod set_back;
