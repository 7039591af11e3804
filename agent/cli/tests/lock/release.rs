//! The confirmation of a release.

use crate::handover::Cluster;

#[test]
fn command_keeps_its_exit_code_when_release_is_not_confirmed() {
    let cluster = Cluster::on_loopback();
    let [agent, second, third] = &cluster.agents;
    let run = |script: &str| {
        let output = agent.lock(&["k", "--", "sh", "-c", script]).output();
        let output = output.expect("a command");
        let has_warning = String::from_utf8_lossy(&output.stderr).contains("did not confirm the release");
        (output.status.code(), has_warning)
    };
    assert_eq!(run("exit 3"), (Some(3), false));
    // The threads of a process stop some time after the signal.
    let end_quorum = format!(
        "kill -s STOP {} {}; sleep 2; exit 3",
        second.child.id(),
        third.child.id()
    );
    assert_eq!(run(&end_quorum), (Some(3), true));
}
