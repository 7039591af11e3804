//! Tests of the simulator, as its users see it. They are one program, because each further program would
//! compile the generic parts of the simulator again.

mod fences;
mod guide;
mod order;
mod pictures;
mod services;
mod tokio_code;

use quorate_sim::Duration;

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}
