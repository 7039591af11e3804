use super::super::history::{Record, Step};
use super::*;
use std::net::Ipv4Addr;

struct Case {
    records: Vec<Record>,
    rows: Vec<Row>,
}

impl Case {
    /// Returns a valid 2 s run in which token N is held from 10N to 10N + 5 ms. Hosts and locks take turns.
    fn new() -> Self {
        let (records, rows) = (Vec::new(), Vec::new());
        let mut case = Self { records, rows };
        for host in 0..HOSTS {
            let (process, ip) = (host, Ipv4Addr::LOCALHOST);
            case = case.event(0, Event::Started { process, host, ip });
        }
        for token in 0..200 {
            let (key, value) = (KEYS[token as usize % 4].to_owned(), token as i64 / 4 + 1);
            case = case
                .step(token * 10, token, Step::Requested(key.clone()))
                .step(token * 10, token, Step::Held(token))
                .step(token * 10 + 4, token, Step::Written)
                .step(token * 10 + 5, token, Step::Held(token));
            case.rows.push(Row { key, token, value });
        }
        case
    }

    fn event(mut self, ms: u64, event: Event) -> Self {
        let at = Duration::from_millis(ms);
        self.records.push(Record { at, event });
        self
    }

    fn step(self, ms: u64, request: u64, step: Step) -> Self {
        self.event(ms, Event::Lock(request as usize % HOSTS, request, step))
    }

    fn rules(self) -> Vec<&'static str> {
        let violations = check(&Run::new(self.records), &self.rows);
        violations.iter().map(|violation| violation.rule).collect()
    }
}

#[test]
fn correct_run_passes() {
    assert!(Case::new().event(1_000, Event::Healed).rules().is_empty());
}

#[test]
fn paused_holder_passes_when_it_stops() {
    assert!(
        Case::new()
            .step(900, 0, Step::Lost)
            .step(901, 0, Step::Fenced)
            .rules()
            .is_empty()
    );
}

#[test]
fn overlap_objects_when_holder_continues() {
    assert!(Case::new().step(39, 0, Step::Held(0)).rules().is_empty());
    assert_eq!(Case::new().step(40, 0, Step::Held(0)).rules(), ["overlap"]);
    assert_eq!(Case::new().step(900, 0, Step::Held(0)).rules(), ["overlap"]);
}

#[test]
fn token_objects_when_repeated_or_lower() {
    for token in [196, 3] {
        let case = Case::new().step(2_000, 200, Step::Requested("a".into()));
        assert_eq!(case.step(2_001, 200, Step::Held(token)).rules(), ["token"]);
    }
}

#[test]
fn fenced_holder_objects_during_lease() {
    assert_eq!(Case::new().step(3, 0, Step::Fenced).rules(), ["fenced-holder"]);
}

#[test]
fn lost_update_objects_when_value_repeats() {
    let mut case = Case::new();
    case.rows[199].value -= 1;
    assert_eq!(case.rules(), ["lost-update"]);
}

#[test]
fn stale_write_objects_after_higher_token() {
    let mut case = Case::new();
    (case.rows[0].token, case.rows[4].token) = (4, 0);
    assert_eq!(case.rules(), ["stale-write"]);
}

#[test]
fn unknown_write_objects_without_grant() {
    let mut case = Case::new();
    case.records.truncate(case.records.len() - 3);
    assert_eq!(case.rules(), ["unknown-write"]);
}

#[test]
fn missing_write_objects_when_acknowledged() {
    let mut case = Case::new();
    case.rows.pop();
    assert_eq!(case.rules(), ["missing-write"]);
}

#[test]
fn recovery_objects_for_idle_hosts_and_locks() {
    let rules = |healed| Case::new().event(healed, Event::Healed).rules();
    assert!(rules(1_949).is_empty());
    assert_eq!(rules(1_959), ["recovery"]);
    assert_eq!(rules(1_999), ["recovery"; HOSTS + KEYS.len()]);
}

#[test]
fn stall_objects_after_long_outage() {
    assert_eq!(Case::new().event(100_000, Event::Finished).rules(), ["stall"; 4]);
}

#[test]
fn work_objects_with_few_writes() {
    assert!(
        Case::new()
            .event(201_000, Event::Finished)
            .rules()
            .contains(&"work")
    );
    let (records, rows) = (Vec::new(), Vec::new());
    assert!(Case { records, rows }.rules().contains(&"work"));
}

#[test]
fn process_objects_after_failure() {
    assert_eq!(
        Case::new().event(7, Event::Failed("panic".into())).rules(),
        ["process"]
    );
}
