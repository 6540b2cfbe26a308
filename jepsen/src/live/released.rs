//! Keeps the released names of renamed methods, so that existing programs still compile.

use super::faults::FaultKind;
use super::machines::Machines;
use super::network::Network;
use super::process::Process;
use std::process::ExitStatus;
use std::time::Duration;

impl Process {
    #[doc(hidden)]
    pub fn allow_end(&self) {
        self.allow_exit();
    }

    #[doc(hidden)]
    pub fn forbid_end(&self) {
        self.forbid_exit();
    }

    #[doc(hidden)]
    pub fn may_end(&self) -> bool {
        self.may_exit()
    }

    #[doc(hidden)]
    pub fn runs(&self) -> bool {
        self.is_running()
    }

    #[doc(hidden)]
    pub fn ended(&self) -> Option<ExitStatus> {
        self.take_exit_status()
    }
}

impl Machines {
    #[doc(hidden)]
    pub fn lack(&self) -> Vec<String> {
        self.missing_resources()
    }
}

impl Network {
    #[doc(hidden)]
    pub fn met(&self, id: u64) -> u64 {
        self.affected(id)
    }
}

impl FaultKind {
    #[doc(hidden)]
    pub fn at_most(self) -> Duration {
        self.max_duration()
    }
}
