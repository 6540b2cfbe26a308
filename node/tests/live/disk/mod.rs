//! Tests disks that fill up, fail, or return corrupt data.

mod alert;
mod compact;
mod damage_while_serving;
mod full_disk;
mod machines;
mod manager_full_disk;
mod slow_reads;
mod start_check;
mod unreadable_block;
