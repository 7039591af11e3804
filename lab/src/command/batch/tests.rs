use super::*;

fn collect(seeds: Seeds, jobs: usize, until: u64) -> Vec<(u64, u64)> {
    let mut got = Vec::new();
    // Within each block of ten seeds, later ones are faster, so parallel threads finish out of order.
    let work = |seed: u64| (0..(9 - seed % 10) * 1_000).fold(seed, |a, b| std::hint::black_box(a ^ b ^ b));
    let each = |seed, result| {
        got.push((seed, result));
        Ok(match seed < until {
            true => ControlFlow::Continue(()),
            false => ControlFlow::Break(()),
        })
    };
    in_order(seeds, jobs, work, each).expect("nothing fails");
    got
}

#[test]
fn results_keep_seed_order_with_any_job_count() {
    let all: Vec<_> = (5..=400).map(|seed| (seed, seed)).collect();
    for jobs in [1, 2, 3, 16] {
        assert_eq!(
            collect(Seeds { first: 5, last: 400 }, jobs, u64::MAX),
            all,
            "{jobs} jobs"
        );
    }
}

#[test]
fn last_seed_runs_with_more_jobs_than_seeds() {
    let last = u64::MAX;
    assert_eq!(collect(Seeds { first: last, last }, 8, 0), [(last, last)]);
}

#[test]
fn results_end_after_break() {
    for jobs in [1, 4] {
        let got = collect(Seeds::from(0, 10_000), jobs, 7);
        assert_eq!(
            got.iter().map(|(seed, _)| *seed).collect::<Vec<_>>(),
            (0..=7).collect::<Vec<_>>()
        );
    }
}

#[test]
fn batch_ends_at_first_error() {
    let mut count = 0;
    let result = in_order(
        Seeds::from(0, 1_000),
        3,
        |seed| seed,
        |seed, _| {
            count += 1;
            anyhow::ensure!(seed < 4, "enough");
            Ok(ControlFlow::Continue(()))
        },
    );
    assert_eq!(result.unwrap_err().to_string(), "enough");
    assert_eq!(count, 5);
}
