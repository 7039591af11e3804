//! The page for people, and the data that it shows.

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Empty, Full};
use quorate::messages::HandlerError;
use quorate::{Cluster, Config, Locks, SecretKey};
use quorate_http::{Access, Api, Body};
use serde_json::{Value, json};
use std::future::pending;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};
use tower_service::Service as _;

/// Every `GET` carries this token. It has no effect on a service that takes none.
const TOKEN: &str = "token";

async fn start_with(config: Config) -> Cluster {
    let config = config.key(SecretKey::generate().expect("random bytes"));
    let config = config.bind("127.0.0.1:0").fast_timings();
    quorate::start(config).await.expect("a free port")
}

async fn post_lock(cluster: &Cluster) -> Response<Body> {
    let mut api = quorate_http::api(cluster, Access::unix_socket());
    let request = Request::post("/v1/locks/k").body(Empty::<Bytes>::new());
    let answer = api.call(request.expect("a path")).await;
    answer.expect("the service never fails")
}

async fn get(api: &mut Api, path: &str) -> Response<Body> {
    let request = Request::get(path).header("host", "localhost");
    let request = request.header("authorization", format!("Bearer {TOKEN}"));
    let answer = api
        .call(request.body(Empty::<Bytes>::new()).expect("a path"))
        .await;
    answer.expect("the service never fails")
}

/// Returns the next line of a stream.
async fn next_line(body: &mut Body) -> String {
    let frame = body.frame().await.expect("another line").expect("a body");
    String::from_utf8(frame.into_data().expect("data").to_vec()).expect("UTF-8")
}

async fn text(response: Response<Body>) -> String {
    let body = response.into_body().collect().await.expect("a body");
    String::from_utf8(body.to_bytes().to_vec()).expect("UTF-8")
}

/// Each request allocates and copies this future. Nested futures can double its size without any sign in the source.
#[tokio::test]
async fn future_of_request_is_small() {
    let cluster = start_with(Config::default()).await;
    let mut api = quorate_http::api(&cluster, Access::unix_socket());
    let size = size_of_val(&*api.call(Request::new(Empty::<Bytes>::new())));
    assert!(size <= 8 << 10, "it has {size} bytes");
}

#[tokio::test]
async fn authority_takes_the_place_of_the_host_header() {
    let cluster = start_with(Config::default()).await;
    let mut api = quorate_http::api(&cluster, Access::read_only().host("agent.example"));

    for (authority, host, status) in [
        ("127.0.0.1:8080", None, StatusCode::OK),
        ("[::1]:8080", None, StatusCode::OK),
        ("agent.example", None, StatusCode::OK),
        ("other.example", None, StatusCode::FORBIDDEN),
        ("other.example", Some("localhost"), StatusCode::FORBIDDEN),
    ] {
        let mut request = Request::get(format!("http://{authority}/livez")).version(http::Version::HTTP_2);
        if let Some(host) = host {
            request = request.header("host", host);
        }
        let answer = api
            .call(request.body(Empty::<Bytes>::new()).expect("a URI"))
            .await;
        assert_eq!(
            answer.expect("the service never fails").status(),
            status,
            "{authority}"
        );
    }
}

#[tokio::test]
async fn plus_is_a_space_only_when_it_is_in_the_query() {
    let nodes = quorate::start_test_nodes(Config::default(), 1).await;
    let cluster = nodes.expect("a free port").remove(0);
    let _with_space = cluster.lock("my job").acquire().await.expect("a lock");
    let _with_plus = cluster.lock("my+job").acquire().await.expect("a lock");
    let mut api = quorate_http::api(&cluster, Access::unix_socket());
    for (path, key, other_key) in [
        ("/v1/locks?prefix=my+job", "my job", "my+job"),
        ("/v1/locks?prefix=my%20job", "my job", "my+job"),
        ("/v1/locks?prefix=my%2Bjob", "my+job", "my job"),
        ("/v1/locks/my+job", "my+job", "my job"),
    ] {
        let body = text(get(&mut api, path).await).await;
        assert!(body.contains(key) && !body.contains(other_key), "{path}: {body}");
    }
}

#[tokio::test]
async fn query_is_refused_when_it_is_not_utf_8() {
    let cluster = start_with(Config::default()).await;
    let mut api = quorate_http::api(&cluster, Access::unix_socket());
    assert_eq!(get(&mut api, "/v1/locks?prefix=%FF").await.status(), 400);
}

#[tokio::test]
async fn page_needs_only_its_own_server() {
    let cluster = quorate::start_test_nodes(Config::default(), 1)
        .await
        .expect("a free port")
        .remove(0);
    // The group exists from here on, so the service can list the locks.
    let lock = cluster.lock("k").acquire().await.expect("a lock");
    let mut api = quorate_http::api(&cluster, Access::unix_socket());

    let page = text(get(&mut api, "/").await).await;
    for external in ["://", "src=", "<link", "url(", "@import", "import("] {
        assert!(!page.contains(external), "the page contains {external:?}");
    }

    let paths: Vec<_> = page
        .split(['"', '`'])
        .filter(|text| text.starts_with("v1/"))
        .collect();
    assert_eq!(
        paths.len(),
        page.matches("v1/").count(),
        "a path is not a text of its own"
    );
    assert!(!paths.is_empty());

    for path in paths {
        // A template of JavaScript ends with the value of a parameter.
        let path = format!("/{}", path.split('$').next().unwrap_or(path));
        assert_eq!(get(&mut api, &path).await.status(), StatusCode::OK, "{path}");
    }

    drop(lock);
    cluster.shutdown().await;
}

#[tokio::test]
async fn status_has_remedy_when_quorum_is_missing() {
    let cluster = start_with(Config::default().locks(Locks::cluster_size(3))).await;
    let mut api = quorate_http::api(&cluster, Access::unix_socket());
    let status = text(get(&mut api, "/v1/status").await).await;
    let status: Value = serde_json::from_str(&status).expect("JSON");
    let problem = status["warnings"][0].as_str().unwrap_or_default();
    assert!(problem.contains("start"), "{status}");
}

#[tokio::test]
async fn lock_is_refused_when_node_is_alone() {
    let cluster = quorate::start(Config::default().locks(Locks::alone())).await;
    let answer = post_lock(&cluster.expect("a free port")).await;
    assert_eq!(answer.status(), StatusCode::SERVICE_UNAVAILABLE);
    let problem = text(answer).await;
    assert!(
        problem.contains("urn:quorate:not-configured") && problem.contains("alone"),
        "{problem}"
    );
}

#[tokio::test]
async fn lock_is_refused_when_node_has_no_setting_for_locks() {
    let answer = post_lock(&start_with(Config::default()).await).await;
    assert_eq!(answer.status(), StatusCode::SERVICE_UNAVAILABLE);
    let problem = text(answer).await;
    assert!(problem.contains("urn:quorate:not-configured"), "{problem}");
}

#[tokio::test]
async fn shards_are_listed_with_their_replicas() {
    let config = Config::default().name("replica");
    let nodes = quorate::start_test_nodes(config, 2).await.expect("free ports");
    let runs: Vec<_> = nodes
        .iter()
        .map(|node| {
            tokio::spawn(
                node.named_shards("tenants", ["a", "b", "c", "d"])
                    .run(|_, _| pending()),
            )
        })
        .collect();

    let mut api = quorate_http::api(&nodes[0], Access::unix_socket());
    let is_even = |line: &Value| {
        [0, 1]
            .iter()
            .all(|&replica| line["replicas"][replica]["running"] == 2)
    };
    let even_line = async {
        loop {
            // The list is empty until a replica takes part.
            let line = serde_json::from_str(&text(get(&mut api, "/v1/shards").await).await);
            match line.ok().filter(is_even) {
                Some(line) => return line,
                None => sleep(Duration::from_millis(20)).await,
            }
        }
    };
    let line = timeout(Duration::from_secs(60), even_line)
        .await
        .expect("even loads");

    let summary = json!([
        line["name"],
        line["count"],
        line["unowned"],
        line["unowned_names"]
    ]);
    assert_eq!(summary, json!(["tenants", 4, 0, []]));
    let listed = |node: &Cluster| line.to_string().contains(&node.id().to_string());
    assert!(nodes.iter().all(listed), "{line}");

    for (node, run) in nodes.iter().zip(runs) {
        node.shutdown().await;
        assert_eq!(run.await.expect("no panic"), Ok(()));
    }
}

#[tokio::test]
async fn entities_are_listed_with_their_replicas() {
    let nodes = quorate::start_test_nodes(Config::default(), 2)
        .await
        .expect("free ports");
    let echoes = |node: &Cluster| {
        node.byte_topic("echoes")
            .timeout(Duration::from_secs(60))
            .entities()
            .shards(1)
    };
    tokio::spawn(echoes(&nodes[1]).run(|_, mut inbox| async move {
        while let Some((request, reply)) = inbox.next().await {
            reply.send(request);
        }
        Ok(())
    }));
    echoes(&nodes[0]).request("k", &"".into()).await.expect("a reply");

    let mut api = quorate_http::api(&nodes[0], Access::unix_socket());
    let list: Value =
        serde_json::from_str(&text(get(&mut api, "/v1/entities?topic=echoes").await).await).expect("JSON");
    let row = &list["instances"][0];
    assert_eq!(
        json!([row["key"], row["name"], row["stuck"], list["unanswered"]]),
        json!(["k", "node-1", false, []])
    );

    let problem = text(get(&mut api, "/v1/entities?limit=0").await).await;
    assert!(
        problem.contains("list limit must be 1 to 1000, got 0"),
        "{problem}"
    );
}

#[tokio::test]
async fn only_probes_of_application_stay_ready_without_quorum() {
    let key = SecretKey::generate().expect("random bytes");
    let config = Config::default().key(key).bind("127.0.0.1:0").fast_timings();
    let config = config.locks(Locks::cluster_size(2));
    // The voter that leaves will get no replacement.
    let config = config.tune(|tuning| tuning.leave_wait(Duration::ZERO));

    let first = quorate::start(config.clone()).await.expect("a free port");
    let mut probes = quorate_http::health(&first);
    assert_eq!(get(&mut probes, "/readyz").await.status(), 503);

    let config = config.seed(first.local_addr().to_string());
    let second = quorate::start(config).await.expect("a free port");
    let gain_and_lose_quorum = async {
        first.ready().await.expect("the node runs");
        second.shutdown().await;
        while first.has_quorum() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    let result = timeout(Duration::from_secs(60), gain_and_lose_quorum).await;
    result.expect("the quorum comes and goes");

    assert_eq!(get(&mut probes, "/readyz").await.status(), 200);
    let mut api = quorate_http::api(&first, Access::unix_socket());
    assert_eq!(get(&mut api, "/readyz").await.status(), 503);
}

#[tokio::test]
async fn running_a_job_needs_full_access() {
    let nodes = quorate::start_test_nodes(Config::default(), 1).await;
    let cluster = nodes.expect("a free port").remove(0);

    for (mut api, status) in [
        (quorate_http::health(&cluster), 404),
        (quorate_http::api(&cluster, Access::read_only()), 403),
        (quorate_http::api(&cluster, Access::token("secret")), 401),
        // No replica schedules the job.
        (quorate_http::api(&cluster, Access::unix_socket()), 409),
    ] {
        let request = Request::post("/v1/jobs/k?extra=true").header("host", "localhost");
        let answer = api
            .call(request.body(Empty::<Bytes>::new()).expect("a path"))
            .await;
        assert_eq!(answer.expect("the service never fails").status(), status);
    }
}

#[tokio::test]
async fn status_warns_about_a_loop_that_has_ended() {
    let nodes = quorate::start_test_nodes(Config::default(), 1).await;
    let cluster = nodes.expect("a free port").remove(0);
    let invalid = cluster.job("report").every(Duration::ZERO);
    assert!(invalid.run(async |_, _| Ok::<_, String>(())).await.is_err());

    let mut api = quorate_http::api(&cluster, Access::unix_socket());
    let status: Value = serde_json::from_str(&text(get(&mut api, "/v1/status").await).await).expect("JSON");
    let warning = status["warnings"][0].as_str().unwrap_or_default();
    assert!(
        warning.contains(r#"stopped running the job "report": period"#),
        "{warning}"
    );
}

#[tokio::test]
async fn error_text_needs_the_socket_or_a_token() {
    const SECRET: &str = "made-up-password";
    const HINT: &str = "hidden without a token";
    fn fail() -> Result<(), HandlerError> {
        Err(SECRET.into())
    }

    let nodes = quorate::start_test_nodes(Config::default(), 1).await;
    let cluster = nodes.expect("a free port").remove(0);
    let mut anonymous = quorate_http::api(&cluster, Access::read_only());
    let mut events = get(&mut anonymous, "/v1/events").await.into_body();

    // One failure of each kind. The last loop ends at once, with an error about its period.
    let period = Duration::from_hours(10 * 365 * 24);
    let job = cluster.job("job").every(period).max_delay(period);
    let shards = cluster.named_shards("set", ["shard"]);
    let election = cluster.elect("election");
    tokio::spawn(job.run(async |_, _| fail()));
    tokio::spawn(shards.run(async |_, _| fail()));
    tokio::spawn(election.lead(async |_| fail()));
    let invalid = cluster.job("invalid").every(Duration::ZERO);
    let ended = invalid.run(async |_, _| fail()).await;
    let loop_error = ended.expect_err("a period of zero").to_string();

    let check_routes = async {
        for (path, error, count) in [
            ("/v1/jobs", SECRET, 1),
            ("/v1/shards", SECRET, 1),
            ("/v1/failures", SECRET, 3),
            ("/v1/events?recent", SECRET, 2),
            ("/v1/status", &loop_error, 2),
        ] {
            for access in [Access::unix_socket(), Access::token(TOKEN)] {
                let mut api = quorate_http::api(&cluster, access);
                while text(get(&mut api, path).await).await.matches(error).count() < count {
                    sleep(Duration::from_millis(20)).await;
                }
            }

            // A failure can be missing from a list while its work moves or starts again.
            loop {
                let body = text(get(&mut anonymous, path).await).await;
                assert!(!body.contains(error), "{path}: {body}");
                if body.matches(HINT).count() >= count {
                    break;
                }
                sleep(Duration::from_millis(20)).await;
            }
        }

        loop {
            let line = next_line(&mut events).await;
            assert!(!line.contains(SECRET), "{line}");
            if line.contains(HINT) {
                break;
            }
        }
    };
    timeout(Duration::from_secs(60), check_routes)
        .await
        .expect("each route shows its failures");

    for path in [
        "/",
        "/readyz",
        "/metrics",
        "/v1/members",
        "/v1/entities",
        "/v1/locks",
        "/v1/locks/job",
    ] {
        let body = text(get(&mut anonymous, path).await).await;
        assert!(!body.contains(SECRET), "{path}: {body}");
    }
}

#[tokio::test]
async fn each_deadline_comes_in_time_for_a_clock_that_is_a_twelfth_slow() {
    let nodes = quorate::start_test_nodes(Config::default(), 1).await;
    let cluster = nodes.expect("a free port").remove(0);
    let mut api = quorate_http::api(&cluster, Access::unix_socket());

    let began = Instant::now();
    let request = Request::post("/v1/locks/k").body(Full::<Bytes>::from(r#"{"now_ms":0,"ttl_ms":12000}"#));
    let answer = api.call(request.expect("a path")).await;
    let mut stream = answer.expect("the service never fails").into_body();

    // No lease has more than 12 s left, which such a clock counts as 11 s.
    let check = |line: String, event: &str, asked_at: Instant| {
        let line: Value = serde_json::from_str(&line).expect("JSON");
        let [left, deadline] =
            ["left_ms", "deadline_ms"].map(|name| Duration::from_millis(line[name].as_u64().expect(name)));
        assert_eq!(line["event"], event);
        assert!(left <= Duration::from_secs(11), "{line}");
        assert!(deadline <= asked_at.elapsed() + Duration::from_secs(11), "{line}");
        line
    };

    let granted = check(next_line(&mut stream).await, "granted", began);
    let token = granted["token"].as_str().expect("a token");
    let asked_at = Instant::now();
    let state = get(&mut api, &format!("/v1/leases/{token}?now_ms=0")).await;
    check(text(state).await, "renewed", asked_at);

    check(next_line(&mut stream).await, "renewed", began);
}

#[tokio::test]
async fn metadata_is_escaped_text_and_needs_the_socket_or_a_token() {
    let config = Config::default().metadata(*b"made-up-secret\xff\n");
    let nodes = quorate::start_test_nodes(config, 2).await.expect("free ports");

    for path in ["/v1/members", "/v1/events?recent"] {
        for access in [Access::unix_socket(), Access::token(TOKEN)] {
            let mut api = quorate_http::api(&nodes[0], access);
            while !text(get(&mut api, path).await).await.contains("made-up-secret") {
                sleep(Duration::from_millis(10)).await;
            }
        }

        let mut anonymous = quorate_http::api(&nodes[0], Access::read_only());
        let hidden = text(get(&mut anonymous, path).await).await;
        assert!(!hidden.contains("made-up-secret"), "{hidden}");
        assert!(hidden.contains("hidden without a token"), "{hidden}");
    }

    nodes[0].set_metadata(*b"new\xff\n").expect("a short value");
    let mut api = quorate_http::api(&nodes[0], Access::unix_socket());
    let members = text(get(&mut api, "/v1/members").await).await;
    assert!(members.contains(r#""metadata":"new\\xff\n""#), "{members}");
}
