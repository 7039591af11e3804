use super::*;
use crate::app::Idle;
use crate::sim::Sim;
use quorate_core::Duration;

/// Text that ends a script element, begins a comment, and has a line break that only JavaScript recognises.
const NASTY: &str = "</script><b>\u{2028}<!--\"\\&'";

fn recorded_run() -> (Sim<Idle>, Vec<Violation>) {
    let mut sim = Sim::builder()
        .seed(5)
        .hosts(3)
        .config(|_, config| config.name(NASTY.replace('\u{2028}', "") + "x"))
        .observer(Recording::new(1_000))
        .build_with(|_| Idle);
    sim.run_for(Duration::from_secs(2));
    let violation = Violation {
        message: NASTY.to_owned(),
        source: "test",
        at: Duration::from_secs(1),
    };
    (sim, vec![violation])
}

fn rendered_page() -> String {
    let (sim, violations) = recorded_run();
    let subject = About {
        title: NASTY,
        seed: 5,
        trace_hash: sim.trace_hash(),
        schedule: NASTY,
        violations: &violations,
    };
    page(sim.observer().expect("the recording is enabled"), &subject)
}

/// Returns the content of the element with the data.
fn data_of(page: &str) -> &str {
    let (_, rest) = page.split_once("id=\"data\">").expect("the page has data");
    rest.split_once("</script>").expect("the element ends").0
}

#[test]
fn page_has_all_parts_and_no_markers() {
    let page = rendered_page();
    for marker in ["/*STYLE*/", "/*DATA*/", "/*SCRIPT*/"] {
        assert_eq!(VIEWER.matches(marker).count(), 1, "{marker}");
        assert!(!page.contains(marker), "{marker}");
    }
    assert!(page.contains(STYLE) && SCRIPT.iter().all(|part| page.contains(part)));
    assert!(page.trim_end().ends_with("</html>"));
}

#[test]
fn page_loads_nothing() {
    let page = rendered_page();
    for token in [
        "http:",
        "https:",
        "//cdn",
        " src=",
        "@import",
        "url(",
        "fetch(",
        "XMLHttpRequest",
        "import(",
    ] {
        assert!(!page.contains(token), "{token}");
    }
    assert!(page.contains("default-src 'none'"));
}

#[test]
fn text_of_run_never_becomes_markup() {
    let page = rendered_page();
    let data = data_of(&page);
    assert!(!data.contains(['<', '>', '&', '\u{2028}', '\u{2029}']));
    assert!(data.ends_with('}'), "the data cannot close its element");
    assert!(data.contains(r#"\u003c/script\u003e\u003cb\u003e\u2028\u003c!--\"\\\u0026'"#));

    // One element has the data, and one has the script.
    assert_eq!(page.matches("</script>").count(), 2);

    // The script does not use any function that creates markup from text.
    for means in [
        "innerHTML",
        "outerHTML",
        "insertAdjacentHTML",
        "document.write",
        "eval(",
        "Function(",
    ] {
        assert!(SCRIPT.iter().all(|part| !part.contains(means)), "{means}");
    }
    assert!(
        SCRIPT
            .iter()
            .all(|part| !part.contains("</script") && !part.contains("<!--"))
    );
}

#[test]
fn same_run_gives_same_page() {
    assert_eq!(rendered_page(), rendered_page());
}

#[test]
fn page_has_lock_bands_with_tokens() {
    use crate::app::Recorder;
    use quorate_core::{Event, LockEvent, LockRequest};

    let schedule = crate::Schedule {
        cluster_size: 3,
        ..crate::Schedule::calm(5, 3)
    };
    let builder = Sim::builder().schedule(schedule).observer(Recording::new(1_000));
    let mut sim = builder.build_with(|_| Recorder::default());
    sim.run_for(Duration::from_secs(35));

    let a = NodeIndex(0);
    let b = NodeIndex(1);
    let request = LockRequest::new(NASTY).wait(Duration::from_secs(9));
    let first = sim.with(a, |cx| cx.lock(request.clone())).unwrap();
    sim.run_for(Duration::from_secs(1));
    sim.with(b, |cx| cx.lock(request)).unwrap();
    sim.run_for(Duration::from_secs(1));
    sim.with(a, |cx| cx.unlock(first)).unwrap();
    sim.run_for(Duration::from_secs(1));

    let tokens = [a, b].map(|node| {
        let events = sim.events(node).iter();
        let token = events.filter_map(|(_, event)| match event {
            Event::Lock(LockEvent::Granted { token, .. }) => Some(*token),
            _ => None,
        });
        token.last().expect("both were granted the lock")
    });
    let recording: &Recording = sim.observer().expect("the recording is enabled");
    let periods = |local: bool| {
        let periods = recording
            .locks
            .iter()
            .filter(|period| period.is_local_lease == local);
        periods.cloned().collect::<Vec<_>>()
    };
    let local = periods(true);
    let leader = periods(false);

    for periods in [&local, &leader] {
        let holders: Vec<_> = periods.iter().map(|period| (period.node, period.token)).collect();
        assert_eq!(holders, [(a, tokens[0]), (b, tokens[1])]);
        assert!(periods[0].to.is_some() && periods[1].to.is_none());
        assert!(periods[0].to <= Some(periods[1].from));
    }
    for (local, leader) in local.iter().zip(&leader) {
        // A follower takes its lock from the log, half a round trip before the leader applies the grant.
        let lag = leader.from.saturating_sub(local.from);
        assert!(lag < Duration::from_millis(1), "{leader:?} holds {local:?}");
        assert!(leader.to.is_none() || local.to <= leader.to);
    }

    let waits: Vec<_> = recording.waits.iter().map(|wait| (wait.node, wait.to)).collect();
    assert_eq!(waits, [(a, Some(local[0].from)), (b, Some(local[1].from))]);

    let page = page(recording, &About::default());
    let (_, periods) = data_of(&page)
        .split_once("\"locks\":[[")
        .expect("there are bands");
    let (periods, _) = periods.split_once("]],").expect("they end");
    assert_eq!(periods.split("],[").count(), 4, "{periods}");
    for token in tokens {
        assert_eq!(periods.matches(&format!("\"{token}\"")).count(), 2, "{periods}");
    }
    assert!(
        periods.contains("\\u003c/script"),
        "names of locks are data: {periods}"
    );

    // The page contains the code that draws them.
    assert!(
        SCRIPT
            .iter()
            .any(|part| part.contains("drawLocks(ctx, lane, place, at, colours);"))
    );
}

#[test]
fn run_ends_at_violation_when_last_event_is_earlier() {
    let (_, violations) = recorded_run();
    let about = About {
        violations: &violations,
        ..About::default()
    };
    let data = data(&Recording::new(0), &about);
    assert_eq!(data["end"], time(violations[0].at));
}

#[test]
fn labels_are_written_by_one_part_of_script() {
    // Text that is written past `Labels` could cover other labels.
    let writers = SCRIPT.iter().filter(|part| part.contains("fillText("));
    assert_eq!(writers.collect::<Vec<_>>(), [&include_str!("labels.js")]);
}

#[test]
fn empty_recording_gives_page() {
    let page = page(&Recording::new(0), &About::default());
    assert!(data_of(&page).contains("\"flights\":[]"));
}

#[test]
fn datagrams_are_named_by_second_byte() {
    for flavor in [0x70, 0x71, 0x7f] {
        let names: Vec<_> = (0..7).map(|n| KINDS[kind([flavor, n]) as usize]).collect();
        assert_eq!(
            names,
            ["other", "HELLO", "CHALLENGE", "M1", "M2", "sealed", "other"]
        );
    }
    assert_eq!(KINDS[kind([0x12, 1]) as usize], "other");
}

#[test]
fn escaped_json_has_same_value() {
    let value = json!({ NASTY: [NASTY, "x\n\u{7f}é\\<"] });
    let escaped = escape(&value.to_string());
    assert_eq!(serde_json::from_str::<Value>(&escaped).unwrap(), value);
}
