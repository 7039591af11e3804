//! CPU time and memory of a process, as the operating system reports them.

use crate::protocol::Usage;

/// Returns the usage of this process since its start, without the traffic of its node.
pub(crate) fn of_this_process() -> Usage {
    Usage {
        cpu_ns: cpu_ns(),
        rss_kib: from_proc("/proc/self/status", "VmRSS:"),
        pss_kib: from_proc("/proc/self/smaps_rollup", "Pss:"),
        ..Usage::default()
    }
}

/// Returns the CPU time of this process, user and system. `/proc/self/stat` has the same sum in ticks of 10 ms, which
/// is too coarse for an idle process.
#[cfg(unix)]
fn cpu_ns() -> Option<u64> {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    let seconds = u64::try_from(time.tv_sec).ok()?;
    let nanos = u64::try_from(time.tv_nsec).ok()?;
    seconds.checked_mul(1_000_000_000)?.checked_add(nanos)
}

#[cfg(not(unix))]
fn cpu_ns() -> Option<u64> {
    None
}

/// Returns a field of a file under `/proc`. `None` if it does not exist, as on other systems and in
/// hardened containers.
fn from_proc(path: &str, field: &str) -> Option<u64> {
    parse_kib(&std::fs::read_to_string(path).ok()?, field)
}

fn parse_kib(text: &str, field: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(field))?;
    let mut words = rest.split_whitespace();
    let kib = words.next()?.parse().ok()?;
    (words.next() == Some("kB")).then_some(kib)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_fields_are_found_by_name() {
        let text = "VmHWM:\t   9000 kB\nVmRSS:\t    7248 kB\nThreads:\t1\n";
        assert_eq!(parse_kib(text, "VmRSS:"), Some(7248));
        assert_eq!(parse_kib(text, "Threads:"), None);
        assert_eq!(parse_kib(text, "Pss:"), None);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn usage_of_this_process_is_known() {
        let usage = of_this_process();
        assert!(usage.rss_kib > Some(100) && usage.cpu_ns > Some(0), "{usage:?}");
    }
}
