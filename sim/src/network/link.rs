//! Baseline network conditions, which apply unless a fault overrides them.

use quorate_core::Duration;

/// The network's baseline delay, loss and duplication, which apply unless a fault overrides them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Link {
    /// Minimum delay. Each datagram draws its own delay uniformly, so that datagrams can overtake each other.
    pub min_delay: Duration,
    /// Maximum delay.
    pub max_delay: Duration,
    /// Lost datagrams per thousand.
    pub loss_permille: u16,
    /// Duplicated datagrams per thousand.
    pub duplicate_permille: u16,
    /// Rate at which each host can send to each other host, in kbit/s of UDP payload. 0 means unlimited.
    pub kbit_per_second: u32,
    /// Maximum time that a datagram is queued because of the rate limit. A datagram that would wait longer is
    /// lost.
    pub max_wait: Duration,
    /// Size of the send buffer of each program's socket, in bytes. It empties at `kbit_per_second`, and the
    /// driver has to wait while it is full. If either field is 0, the buffer is never full.
    pub send_buffer: u32,
}

impl Default for Link {
    /// A quiet local network: delays of 100 to 300 µs, no losses and no duplicates.
    fn default() -> Self {
        Self {
            min_delay: Duration::from_micros(100),
            max_delay: Duration::from_micros(300),
            loss_permille: 0,
            duplicate_permille: 0,
            kbit_per_second: 0,
            max_wait: Duration::ZERO,
            send_buffer: 0,
        }
    }
}

impl Link {
    /// Returns this link with a different loss rate, in datagrams per thousand.
    #[must_use]
    pub const fn loss(self, loss_permille: u16) -> Self {
        Self {
            loss_permille,
            ..self
        }
    }

    /// Returns this link with a different duplication rate, in datagrams per thousand.
    #[must_use]
    pub const fn duplicates(self, duplicate_permille: u16) -> Self {
        Self {
            duplicate_permille,
            ..self
        }
    }

    /// Returns this link with a limited rate, and a queue in which a datagram waits for at most `max_wait`.
    #[must_use]
    pub const fn rate(self, kbit_per_second: u32, max_wait: Duration) -> Self {
        Self {
            kbit_per_second,
            max_wait,
            ..self
        }
    }

    /// Returns this link with a send buffer of this many bytes, which matters only with a [rate](Self::rate).
    #[must_use]
    pub const fn send_buffer(self, send_buffer: u32) -> Self {
        Self { send_buffer, ..self }
    }

    /// Returns this link with a different delay range.
    #[must_use]
    pub const fn delay(self, min_delay: Duration, max_delay: Duration) -> Self {
        Self {
            min_delay,
            max_delay,
            ..self
        }
    }

    /// Returns how long it takes to send this many bytes, or `None` if the rate is unlimited.
    pub(crate) fn time_to_send(&self, bytes: usize) -> Option<Duration> {
        let nanos = (bytes as u64 * 8_000_000).checked_div(self.kbit_per_second.into())?;
        Some(Duration::from_nanos(nanos))
    }
}
