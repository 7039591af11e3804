//! Stands in for a database that checks fencing tokens. `examples/nightly_job` does the same with SQLite.

#[derive(Default)]
pub struct Store {
    highest_token: u64,
}

impl Store {
    /// Returns whether the write is accepted. It is refused once a later lock holder has written.
    pub fn write(&mut self, token: u64) -> bool {
        if token < self.highest_token {
            return false;
        }
        self.highest_token = token;
        true
    }
}
