//! Witness records that earlier versions have stored.

use crate::agent::{Agent, Folder, quorate};
use std::fs;

/// Written by commit 38ccfbac, whose tokens are above 2^53.
const BEFORE_0_1: &str = "quorate/1 group=7a7d3ef8c45464a44c312794ed7e10ec.0/1 term=1 \
    write=cea320aef46793b872e3e95c3214f40d hold_ms=0 ceiling=906553021507973122 leader=host-1 cluster=quorate \
    number=2 seats=7a7d3ef8c45464a44c312794ed7e10ec@127.0.0.1:35432 \
    runs=jobs/a%20b,6b3c1660,c94b92a810a3001,0,+,6b3d0d54;";
/// Written by version 0.1.
const VERSION_0_1: &str = "quorate/1 group=6a62ff455b2dcd98421efd2f128ba16f.0/1 term=1 \
    write=fe0d66d799477b17c0367bb01cdc3d6a hold_ms=0 ceiling=1799163221442393 leader=host-1 cluster=quorate \
    number=3 seats=6a62ff455b2dcd98421efd2f128ba16f@127.0.0.1:60462 \
    runs=jobs/a%20b,6b3c1660,6645454a295e2,0,+,6b3d0d55;";
/// Written by version 0.2, with a failed, a removed and an unfinished job.
const VERSION_0_2: &str = "quorate/1 group=fad8f5678f23f5766b7db30885d26746.0/1 term=1 \
    write=d847704b4e2dda7cdb9933155883ea8c hold_ms=0 ceiling=1799420677263311 leader=alpha cluster=quorate \
    number=3 seats=fad8f5678f23f5766b7db30885d26746@127.0.0.1:5000 \
    runs=jobs/failed,6b3c1660,6649046318d80,0,,;jobs/a%20b,6b3c1660,6649046318d7f,0,+,6b40fb05;\
    jobs/removed,,6649046318d83,6649046318d83,,;jobs/open,,0,0,,,f6b3c1660;";
/// Written by version 0.3, with the same jobs.
const VERSION_0_3: &str = "quorate/1 group=f8dbfa9da58c8c9e5ecd6990157cab30.0/1 term=1 \
    write=130a2a722e5d79e826e3772afdbb4c49 hold_ms=0 ceiling=1799566317645392 leader=alpha cluster=quorate \
    number=2 seats=f8dbfa9da58c8c9e5ecd6990157cab30@127.0.0.1:5000 \
    runs=jobs/failed,6b3c1660,0,0,,;jobs/a%20b,6b3c1660,0,0,+,+71d8c;\
    jobs/open,,1,0,,,f6b3c1660;jobs/removed,6b4333ed.11e5d,0,;";

/// Starts an agent on a record, checks that it knows the record's job, and returns it with its first token.
fn open(folder: &Folder, record: &str) -> (Agent, u64) {
    let path = folder.path("record");
    fs::write(&path, record).expect("a file");

    let mut command = quorate();
    command.env("QUORATE_INSECURE", "true");
    command.env("QUORATE_WITNESS", format!("file:{}", path.display()));
    let agent = Agent::start_with(command, folder.path("agent.sock"), &["--bind", "127.0.0.1:0"]);
    agent.wait_until_ready();

    let echo = ["key", "--", "sh", "-c", "echo $QUORATE_LOCK_TOKEN"];
    let output = agent.lock(&echo).output().expect("a process");
    let token = String::from_utf8_lossy(&output.stdout).trim().parse();

    let jobs = agent.request("GET", "/v1/jobs", "");
    assert!(
        jobs.contains(r#""key":"jobs/a b","due_ms":1799100000000"#),
        "{jobs}"
    );
    assert!(jobs.contains(r#""outcome":"succeeded""#), "{jobs}");

    // A job's token decides whether a removal cancels its record.
    let removal = agent.request("DELETE", "/v1/jobs/jobs/a%20b", "");
    assert!(removal.starts_with("HTTP/1.1 200"), "{removal}");
    assert!(!agent.request("GET", "/v1/jobs", "").contains("jobs/a b"));

    (agent, token.expect("a token"))
}

#[test]
fn record_of_version_0_1_keeps_its_jobs_and_its_ceiling() {
    let folder = Folder::new();
    let (agent, token) = open(&folder, VERSION_0_1);
    assert!(token > 1_799_163_221_442_393, "{token}");
    assert!(!agent.has_printed("tokens restart"));
}

#[test]
fn records_of_versions_0_2_and_0_3_keep_their_jobs_and_their_ceilings() {
    for (record, ceiling) in [
        (VERSION_0_2, 1_799_420_677_263_311),
        (VERSION_0_3, 1_799_566_317_645_392),
    ] {
        let folder = Folder::new();
        let (agent, token) = open(&folder, record);
        assert!(token > ceiling, "{token}");

        let jobs = agent.request("GET", "/v1/jobs", "");
        assert!(
            jobs.contains("jobs/failed") && jobs.contains("jobs/open"),
            "{jobs}"
        );
        assert!(!jobs.contains("jobs/removed"), "{jobs}");
    }
}

#[test]
fn record_with_tokens_above_2_to_the_53_keeps_its_jobs_and_restarts_its_tokens() {
    let folder = Folder::new();
    let (agent, token) = open(&folder, BEFORE_0_1);
    assert!((10_u64.pow(15)..1 << 53).contains(&token), "{token}");
    agent.addr_after("tokens restart from the clock; reset");
}
