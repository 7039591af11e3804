use super::*;
use serde_json::{Value, json};

fn slice(median_us: f64, per_second: f64) -> Slice {
    Slice {
        per_second,
        median_us,
        p99_us: 2.0 * median_us,
        errors: 1,
    }
}

fn request() -> Request {
    let slices = [
        slice(30.0, 30_000.0),
        slice(20.0, 50_000.0),
        slice(25.0, 40_000.0),
    ];
    let baseline = [
        slice(10.0, 160_000.0),
        slice(8.0, 150_000.0),
        slice(9.96, 170_000.0),
    ];
    let loss_free = [slice(25.0, 50_000.0)];
    let rate = Rate::new(&slices, &baseline).expect("there are slices");
    Request::new(128, 64, 5.0, rate, &loss_free)
}

fn failover() -> Failover {
    let times = [900, 1500, 1200].map(Duration::from_millis);
    Failover::new("leader_killed", &times).expect("there are times")
}

fn run(json: bool, cases: Vec<Case>) -> String {
    let mut out = Vec::new();
    let mut reporter = Reporter::new(Setup::new("messages", Runtime::Tokio, 3, 5), json, &mut out);
    for case in cases {
        reporter.add(case).expect("writing to a vector succeeds");
    }
    reporter.finish().expect("writing to a vector succeeds");
    String::from_utf8(out).expect("UTF-8")
}

#[test]
fn request_contains_medians_and_ratios() {
    let request = request();
    let rate = &request.rate;
    assert_eq!(
        (rate.median_us, rate.median_us_min, rate.median_us_max),
        (25.0, 20.0, 30.0)
    );
    assert_eq!(
        (rate.baseline_median_us, rate.p99_us, rate.errors),
        (10.0, 50.0, 3)
    );
    assert_eq!((rate.ratio, rate.rate_ratio), (2.5, 4.0));
    assert_eq!(
        (request.loss_free_per_second, request.of_loss_free),
        (Some(50_000.0), Some(0.8))
    );
    assert_eq!(Rate::new(&[], &[]), None);
}

#[test]
fn rate_contains_ratios_to_the_baseline() {
    let slices = [
        slice(60.0, 15_000.0),
        slice(50.0, 20_000.0),
        slice(70.0, 10_000.0),
    ];
    let pairs = Pairs {
        case: "contended_8_spread",
        clients: 2,
        rate: Rate::new(&slices, &[slice(20.0, 45_000.0)]).expect("there are slices"),
        max_share: Some(1.5),
    };

    assert_eq!(
        serde_json::to_value(Case::Pairs(pairs)).expect("JSON"),
        json!({
            "case": "contended_8_spread", "clients": 2,
            "median_us": 60.0, "median_us_min": 50.0, "median_us_max": 70.0, "p99_us": 120.0,
            "per_second": 15_000.0, "per_second_min": 10_000.0, "per_second_max": 20_000.0,
            "errors": 3, "max_share": 1.5,
            "baseline_median_us": 20.0, "baseline_median_us_min": 20.0, "baseline_median_us_max": 20.0,
            "baseline_p99_us": 40.0, "baseline_per_second": 45_000.0,
            "baseline_per_second_min": 45_000.0, "baseline_per_second_max": 45_000.0,
            "ratio": 3.0, "rate_ratio": 3.0,
        })
    );
}

#[test]
fn failover_contains_median_and_range() {
    let failover = failover();
    assert_eq!((failover.median_us, failover.p99_us), (1_200_000.0, 1_500_000.0));
    assert_eq!(
        (failover.median_ms, failover.min_ms, failover.max_ms),
        (1200.0, 900.0, 1500.0)
    );
    assert_eq!(Failover::new("leader_killed", &[]), None);
}

#[test]
fn json_has_each_case_and_a_summary() {
    let text = run(true, vec![Case::Request(request()), Case::Failover(failover())]);
    let lines: Vec<Value> = text
        .lines()
        .map(|line| serde_json::from_str(line).expect("each line is JSON"))
        .collect();
    let [first, second, summary] = &lines[..] else {
        panic!("{text}");
    };

    for (field, value) in [
        ("bench", json!("messages")),
        ("case", json!("request")),
        ("size", json!(128)),
        ("in_flight", json!(64)),
        ("loss", json!(5.0)),
        ("per_second", json!(40_000.0)),
        ("baseline_per_second", json!(160_000.0)),
        ("ratio", json!(2.5)),
    ] {
        assert_eq!(first[field], value, "{field}");
    }

    assert_eq!(
        *second,
        json!({"bench": "messages", "case": "leader_killed", "repeats": 3, "median_us": 1_200_000.0,
               "p99_us": 1_500_000.0, "median_ms": 1200.0, "min_ms": 900.0, "max_ms": 1500.0})
    );

    assert_eq!(
        (&summary["event"], &summary["runtime"]),
        (&json!("summary"), &json!("tokio"))
    );
    assert_eq!(summary["cases"], json!([first, second]));
}

#[test]
fn missing_values_are_omitted_from_json() {
    let request = Request {
        loss_free_per_second: None,
        of_loss_free: None,
        ..request()
    };
    let text = serde_json::to_string(&Case::Request(request)).expect("JSON");
    assert!(!text.contains("loss_free"), "{text}");
}

#[test]
fn tables_have_one_header_per_family() {
    let text = run(
        false,
        vec![
            Case::Request(request()),
            Case::Request(request()),
            Case::Failover(failover()),
        ],
    );
    assert_eq!(text.matches("times baseline").count(), 1, "{text}");
    assert_eq!(text.matches("128 B").count(), 2, "{text}");
    assert_eq!(text.matches("next grant").count(), 1, "{text}");
    assert!(!text.contains("broadcast"), "{text}");
}
