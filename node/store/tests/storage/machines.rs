//! Runs a test on simulated machines of several sizes. The size applies to stores that the test's thread opens with
//! [`crate::world::small`].

use std::cell::Cell;
use understudy_store::storage::Options;

thread_local! {
    static PROCESSORS: Cell<usize> = const { Cell::new(2) };
}

pub fn processors() -> usize {
    PROCESSORS.get()
}

pub fn set_processors(processors: usize) {
    PROCESSORS.set(processors);
}

/// The default options on the simulated machine. The largest one also has 64 KiB pages, and so no direct writes of 4 KiB.
pub fn options() -> Options {
    Options {
        processors: processors(),
        block_bytes: (processors() >= 128).then_some(64 << 10),
        ..Options::default()
    }
}

/// Turns each function into three tests: with 2, 16 and 128 processors.
macro_rules! on_each_machine {
    ($($test:ident,)*) => {$(
        mod $test {
            crate::machines::on_each_machine!(@test $test cpus_2 2);
            crate::machines::on_each_machine!(@test $test cpus_16 16);
            crate::machines::on_each_machine!(@test $test cpus_128 128);
        }
    )*};
    (@test $test:ident $name:ident $processors:literal) => {
        #[test]
        fn $name() {
            crate::machines::set_processors($processors);
            super::$test();
        }
    };
}

pub(crate) use on_each_machine;
