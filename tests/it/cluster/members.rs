//! Tests membership changes: joining, promotion, removal, replacement and new addresses.
//!
//! The `Cluster` fixture addresses hosts by number. A host that rejoins after losing its disk keeps
//! its number, but gets a new node id.

use std::process::{Command, Output};
use std::time::Duration;

use oarlock_jepsen::config::Member;
use oarlock_jepsen::machine::StartOptions;

use crate::cli::named_holders::{assert_contains, output_expecting};
use crate::support::cluster::{Cluster, eventually};
use crate::support::http::{Response, send_request};

fn invite(cluster: &Cluster, body: &str) -> Response {
    cluster.retry_request("POST", "/v1/members", body)
}

fn roles(cluster: &Cluster) -> Vec<(u64, bool)> {
    let response = cluster.retry_request("GET", "/v1/members", "");
    let members = response.body["members"].as_array().expect("`members` is an array").iter();
    let role =
        |member: &serde_json::Value| Some((member["id"].as_u64()?, member["voter"].as_bool()?));
    members.map(|member| role(member).expect("the member has a role")).collect()
}

/// Waits until the member list equals `expected`, given as pairs of node id and whether the node is
/// a voter.
fn wait_roles(cluster: &Cluster, expected: &[(u64, bool)]) {
    let what = format!("the members are {expected:?}");
    eventually(&what, || (roles(cluster) == expected).then_some(()));
}

/// Joins a new host and waits until it is ready. Returns its node id and join token.
fn join_host(cluster: &mut Cluster) -> (u64, String) {
    let invitation = invite(cluster, "{}");
    assert_eq!(invitation.status, 200, "{invitation:?}");
    let (id, token) = (invitation.number("node_id"), invitation.text("join_token"));
    assert_eq!(cluster.add_host(id), id);
    cluster.restart_with(id, &token);
    cluster.wait_ready(id);
    (id, token)
}

fn assert_exits_with(cluster: &mut Cluster, id: u64, why: &str) {
    assert_eq!(cluster.wait_exit(id), 2, "{}", cluster.log(id));
    assert!(cluster.log(id).contains(why), "{}", cluster.log(id));
}

#[test]
#[ignore = "slow: waits for three changes of the membership"]
fn member_joins_and_leader_is_removed() {
    let mut cluster = Cluster::start();
    let kept = cluster.acquire("kept", r#"{"owner":"me","ttl_ms":600000}"#);
    let (id, token) = join_host(&mut cluster);
    assert_eq!(id, 4);
    wait_roles(&cluster, &[(1, true), (2, true), (3, true), (4, false)]);
    let promoted = cluster.retry_request("POST", "/v1/members/4/promote", "");
    assert_eq!(promoted.status, 200, "{promoted:?}");
    assert_eq!(promoted.text("is_now"), "voter");

    // The token is rejected on another disk, and the id cannot be invited again.
    let twin = cluster.add_host(4);
    cluster.restart_with(twin, &token);
    assert_exits_with(&mut cluster, twin, "was already used by another host");
    let again = invite(&cluster, r#"{"node_id":4}"#);
    assert_eq!((again.status, again.text("type").as_str()), (409, "member-id-used"), "{again:?}");
    // The largest id is rejected, because no higher one would be left for later members.
    let last = invite(&cluster, r#"{"node_id":18446744073709551615}"#);
    assert_eq!((last.status, last.text("type").as_str()), (400, "bad-request"), "{last:?}");

    let leader = cluster.leader(None);
    let removed = cluster.retry_request("DELETE", &format!("/v1/members/{leader}"), "");
    assert_eq!(removed.status, 200, "{removed:?}");
    assert_exits_with(&mut cluster, leader, "it was removed from this cluster");
    let next = cluster.leader(Some(leader));
    let left: Vec<_> = (1..=4).filter(|id| *id != leader).map(|id| (id, true)).collect();
    wait_roles(&cluster, &left);
    cluster.restart(leader);
    assert_exits_with(&mut cluster, leader, "join under a new ID");

    let second = (1..=4).find(|id| *id != leader && *id != next).expect("a follower exists");
    let path = format!("/v1/members/{second}");
    let rejected = cluster.retry_request("DELETE", &path, "");
    assert_eq!(
        (rejected.status, rejected.text("type").as_str()),
        (409, "quorum-at-risk"),
        "{rejected:?}"
    );
    let forced = cluster.retry_request("DELETE", &format!("{path}?force=true"), "");
    assert_eq!(forced.status, 200, "{forced:?}");
    assert_exits_with(&mut cluster, second, "it was removed from this cluster");

    let later = cluster.acquire("later", r#"{"owner":"me","ttl_ms":600000}"#);
    assert!(later.number("token") > kept.number("token"), "{later:?}");
    let lock = cluster.retry_request("GET", "/v1/locks/kept", "");
    assert_eq!(lock.body["holders"][0]["token"], kept.number("token"));
    assert_eq!(invite(&cluster, "{}").number("node_id"), 5);
    // A member needs no join token to restart.
    let alive = roles(&cluster);
    assert!(alive.contains(&(4, true)) || alive.len() == 2, "{alive:?}");
    let id = alive.iter().map(|(id, _)| *id).max().expect("a member is alive");
    cluster.kill(id);
    cluster.restart(id);
    cluster.wait_ready(id);
}

#[test]
fn expired_or_foreign_join_tokens_are_rejected() {
    let mut cluster = Cluster::start();
    let invitation = invite(&cluster, r#"{"ttl_ms":1000}"#);
    // Use a lease as a timer, because it runs on the same clock as the join token.
    cluster.acquire("second", r#"{"owner":"me","ttl_ms":1100}"#);
    eventually("a second has passed", || {
        (cluster.retry_request("GET", "/v1/locks/second", "").body["held"] == false).then_some(())
    });
    let word = invitation.text("join_token");
    assert_eq!(cluster.add_host(4), 4);
    cluster.restart_with(4, &word);
    assert_exits_with(&mut cluster, 4, "the join token has expired");
    for (token, why) in [
        ("hello", "invalid join token"),
        (&word.replace("-4-", "-5-"), "node 5 cannot join: the join token is unknown"),
        (
            "oarlock1-00000000000000000000000000000007-4-00000000000000000000000000000008",
            "belongs to a different cluster",
        ),
    ] {
        cluster.restart_with(4, token);
        assert_exits_with(&mut cluster, 4, why);
    }
    let (secret_at, digit) = (word.len() - 1, if word.ends_with('0') { "1" } else { "0" });
    cluster.restart_with(4, &format!("{}{digit}", &word[..secret_at]));
    assert_exits_with(&mut cluster, 4, "the join token is unknown");
    // Without a join token, the host neither bootstraps a cluster nor joins one.
    cluster.restart(4);
    assert_exits_with(&mut cluster, 4, "with a join token from `oarlock members add`, in --join");
    assert_eq!(roles(&cluster).len(), 3);
    let log = cluster.log(4);
    assert!(!log.contains(&word[word.len() - 32..]), "the secret is in the log");
    // A valid token works without cleaning the data directory first.
    let good = invite(&cluster, "{}");
    cluster.restart_with(4, &good.text("join_token"));
    cluster.wait_ready(4);
    assert!(roles(&cluster).contains(&(good.number("node_id"), false)));
}

#[test]
fn join_with_unreachable_address_is_rejected() {
    let mut cluster = Cluster::start();
    let token = invite(&cluster, "{}").text("join_token");
    assert_eq!(cluster.add_host(4), 4);
    let right = std::fs::read_to_string(cluster.config(4)).expect("the config is readable");
    let wrong = format!("{right}advertise_peer_address = \"224.0.0.1:80\"\n");
    std::fs::write(cluster.config(4), wrong).expect("the config is written");
    cluster.restart_with(4, &token);
    assert_exits_with(&mut cluster, 4, "no member can reach it at 224.0.0.1:80");
    assert_eq!(roles(&cluster).len(), 3);
    // With a correct address, the same join token works.
    std::fs::write(cluster.config(4), right).expect("the config is written");
    cluster.restart_with(4, &token);
    cluster.wait_ready(4);
    assert_eq!(roles(&cluster).len(), 4);
}

#[test]
fn member_is_replaced_in_one_request() {
    let mut cluster = Cluster::start();
    let leader = cluster.leader(None);
    let (new, _) = join_host(&mut cluster);
    let unknown =
        cluster.retry_request("POST", &format!("/v1/members/{leader}/replace"), r#"{"with":9}"#);
    assert_eq!(
        (unknown.status, unknown.text("type").as_str()),
        (404, "member-unknown"),
        "{unknown:?}"
    );
    let replaced = cluster.retry_request(
        "POST",
        &format!("/v1/members/{leader}/replace"),
        &format!(r#"{{"with":{new}}}"#),
    );
    assert_eq!(replaced.status, 200, "{replaced:?}");
    assert_exits_with(&mut cluster, leader, "it was removed from this cluster");
    let expected: Vec<(u64, bool)> =
        (1..=new).filter(|id| *id != leader).map(|id| (id, true)).collect();
    wait_roles(&cluster, &expected);
    let taken = cluster.acquire("after", r#"{"owner":"me","ttl_ms":60000}"#);
    assert_eq!(taken.status, 200, "{taken:?}");
    eventually("the new node warns of its stale list", || {
        cluster.log(new).contains("a restore would wait for them").then_some(())
    });
}

/// Requests a membership change. On a busy host, a retry can arrive while the first attempt is
/// still in progress, so the request is also retried after `members-busy`.
fn request_change(cluster: &Cluster, path: &str, body: &str) -> Response {
    eventually("no other change is in progress", || {
        let response = cluster.retry_request("POST", path, body);
        (response.text("type") != "members-busy").then_some(response)
    })
}

#[test]
fn replacement_by_voter_must_leave_three_voters() {
    let mut cluster = Cluster::start();
    let rejected = request_change(&cluster, "/v1/members/2/replace", r#"{"with":3}"#);
    assert_eq!(
        (rejected.status, rejected.text("type").as_str()),
        (409, "quorum-at-risk"),
        "{rejected:?}"
    );
    wait_roles(&cluster, &[(1, true), (2, true), (3, true)]);

    join_host(&mut cluster);
    // The second replacement is a retry after a lost response.
    let replacement = ("/v1/members/2/replace", r#"{"with":4}"#);
    for (path, body) in [("/v1/members/4/promote", ""), replacement, replacement] {
        eventually(path, || (request_change(&cluster, path, body).status == 200).then_some(()));
    }
    wait_roles(&cluster, &[(1, true), (3, true), (4, true)]);
}

fn oarlock(cluster: &Cluster, arguments: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_oarlock"));
    command.args(arguments.split(' ')).current_dir(&cluster.dir);
    command.env("OARLOCK_ENDPOINTS", cluster.endpoints().join(",")).output().expect("a process")
}

#[test]
fn swapped_replacement_is_rejected_and_list_marks_lost_node() {
    let mut cluster = Cluster::start();
    join_host(&mut cluster);
    cluster.kill(2);
    eventually("only node 2 is marked", || {
        let list = String::from_utf8(oarlock(&cluster, "members list").stdout).ok()?;
        let marked = list.lines().filter(|line| line.ends_with("unreachable"));
        let ids: Vec<_> = marked.filter_map(|line| line.split_whitespace().next()).collect();
        (ids == ["2"]).then_some(())
    });

    let rejected = request_change(&cluster, "/v1/members/4/replace", r#"{"with":2}"#);
    assert_eq!(rejected.status, 400, "{rejected:?}");
    assert_contains(&rejected.text("detail"), "swapped");
    wait_roles(&cluster, &[(1, true), (2, true), (3, true), (4, false)]);
}

#[test]
#[ignore = "slow: waits until a replacement times out"]
fn lost_voter_does_not_replace_healthy_voter() {
    let mut cluster = Cluster::start();
    join_host(&mut cluster);
    eventually("node 4 votes", || {
        (request_change(&cluster, "/v1/members/4/promote", "").status == 200).then_some(())
    });
    cluster.kill(2);

    let rejected = request_change(&cluster, "/v1/members/4/replace", r#"{"with":2}"#);
    assert_eq!(rejected.text("type"), "member-behind", "{rejected:?}");
    wait_roles(&cluster, &[(1, true), (2, true), (3, true), (4, true)]);
}

/// Replaces node 1 with node 4 on its host, and changes no configuration. Then takes a backup, and
/// empties all hosts. The join token stays in the environment of host 1.
fn lose_cluster_after_replacement() -> Cluster {
    let mut cluster = Cluster::start();
    cluster.acquire("kept", r#"{"owner":"me","ttl_ms":3600000}"#);
    lose_disks(&mut cluster, &[1]);
    let token = invite(&cluster, r#"{"ttl_ms":3600000}"#).text("join_token");
    cluster.variables.push((1, vec![("OARLOCK_JOIN_TOKEN".to_owned(), token)]));
    cluster.restart(1);
    cluster.wait_ready(1);
    let with = format!(r#"{{"with":{}}}"#, node_id(&cluster, 1));
    eventually("node 1 is replaced", || {
        (request_change(&cluster, "/v1/members/1/replace", &with).status == 200).then_some(())
    });
    eventually("a backup succeeds", || {
        oarlock(&cluster, "backup locks.backup").status.success().then_some(())
    });
    assert!(!cluster.log(2).contains("`members` setting"), "the addresses are still correct");
    lose_disks(&mut cluster, &[1, 2, 3]);
    cluster
}

fn node_id(cluster: &Cluster, host: u64) -> u64 {
    cluster.get(host, "/v1/cluster").expect("the request is answered").number("node_id")
}

#[test]
#[ignore = "slow: replaces a member and restores twice"]
fn restore_works_with_used_join_token_and_stale_member_list() {
    let mut cluster = lose_cluster_after_replacement();
    // The host with the token first takes part under the token's id, and then restores as node 1.
    for restoring_host in [2, 1] {
        let config = cluster.config(restoring_host).display().to_string();
        let restore = format!("restore locks.backup --first-restore --config {config}");
        output_expecting(0, oarlock(&cluster, &restore));
        cluster.start_all();
        assert_eq!(node_id(&cluster, 1) == 1, restoring_host == 1);

        cluster.kill(1);
        cluster.restart(1);
        cluster.wait_ready(1);
        assert_eq!(cluster.retry_request("GET", "/v1/locks/kept", "").body["held"], true);
        assert_eq!(roles(&cluster).iter().filter(|(_, is_voter)| *is_voter).count(), 3);
        lose_disks(&mut cluster, &[1, 2, 3]);
    }
}

#[test]
fn node_with_join_token_rejects_bootstrap_without_restore() {
    let mut cluster = Cluster::of(2, "");
    let token = "oarlock1-00000000000000000000000000000007-2-00000000000000000000000000000008";
    cluster.restart_with(2, token);
    let forced = StartOptions { is_new_cluster: true, ..StartOptions::default() };
    let program = Command::new(env!("CARGO_BIN_EXE_oarlock"));
    cluster.machine(1).start(program, forced).expect("the node starts");

    eventually("node 2 rejects the offer", || {
        cluster.log(1).contains("the peer has a join token").then_some(())
    });
    assert!(!cluster.data(1).join("identity").exists());
}

#[test]
#[ignore = "slow: waits until a promotion times out"]
fn stopped_learner_is_not_promoted_until_it_returns() {
    // Without locks the log does not grow, so the learner stays up to date after it has stopped.
    let mut cluster = Cluster::single();
    let (learner, _) = join_host(&mut cluster);
    eventually("the learner has caught up", || {
        let response = cluster.get(1, "/v1/members").ok()?;
        (response.body["members"][1]["lag_entries"] == 0).then_some(())
    });
    cluster.kill(learner);

    let path = format!("/v1/members/{learner}/promote");
    let rejected = request_change(&cluster, &path, "");
    assert_eq!(
        (rejected.status, rejected.text("type").as_str()),
        (409, "member-behind"),
        "{rejected:?}"
    );
    assert!(rejected.text("detail").contains("does not respond"), "{rejected:?}");
    assert_eq!(roles(&cluster), [(1, true), (learner, false)]);

    // The log is still idle, so the learner has only heartbeats to respond to.
    cluster.restart(learner);
    eventually("the learner is promoted", || {
        (request_change(&cluster, &path, "").status == 200).then_some(())
    });
    wait_roles(&cluster, &[(1, true), (learner, true)]);
}

/// Kills the nodes and deletes their data directories.
fn lose_disks(cluster: &mut Cluster, ids: &[u64]) {
    for id in ids {
        cluster.kill(*id);
        std::fs::remove_dir_all(cluster.data(*id)).expect("the directory is removed");
    }
}

/// Deletes the data of member `old` on host `machine`, and replaces it with a new member on the
/// same host with the same configuration. Returns the new node id.
fn rejoin_after_disk_loss(cluster: &mut Cluster, machine: u64, old: u64) -> u64 {
    lose_disks(cluster, &[machine]);
    cluster.restart(machine);
    assert_ne!(cluster.wait_exit(machine), 0);
    let log = cluster.log(machine);
    let advice = "with a join token from `oarlock members add`, in --join";
    assert!(log.lines().last().is_some_and(|line| line.contains(advice)), "{log}");

    let invitation = invite(cluster, "{}");
    cluster.restart_with(machine, &invitation.text("join_token"));
    cluster.wait_ready(machine);
    let new = invitation.number("node_id");
    let (path, with) = (format!("/v1/members/{old}/replace"), format!(r#"{{"with":{new}}}"#));
    // On a busy host the request may need a retry while the first attempt is still in progress.
    eventually("the member is replaced", || {
        (cluster.retry_request("POST", &path, &with).status == 200).then_some(())
    });
    // Once it has joined, the node restarts without a join token.
    cluster.kill(machine);
    cluster.restart(machine);
    cluster.wait_ready(machine);
    let response = cluster.get(machine, "/v1/cluster").expect("the request is answered");
    assert_eq!(response.number("node_id"), new);
    new
}

#[test]
#[ignore = "slow: replaces five members"]
fn host_with_fixed_node_id_rejoins_after_each_disk_loss() {
    let mut cluster = Cluster::start();
    let kept = cluster.acquire("kept", r#"{"owner":"me","ttl_ms":600000}"#);
    assert_eq!(rejoin_after_disk_loss(&mut cluster, 2, 2), 4);
    assert_eq!(rejoin_after_disk_loss(&mut cluster, 2, 4), 5);
    assert_eq!(rejoin_after_disk_loss(&mut cluster, 1, 1), 6);
    assert_eq!(rejoin_after_disk_loss(&mut cluster, 3, 3), 7);
    // By now no member has an id that the configurations list.
    assert_eq!(rejoin_after_disk_loss(&mut cluster, 1, 6), 8);
    wait_roles(&cluster, &[(5, true), (7, true), (8, true)]);
    let lock = cluster.retry_request("GET", "/v1/locks/kept", "");
    assert_eq!(lock.body["holders"][0]["token"], kept.number("token"));
    for id in 1..=3 {
        assert!(!cluster.log(id).contains("members are missing"), "all members are listed");
    }
}

#[test]
#[ignore = "slow: adds two members and replaces three"]
fn rejoined_hosts_do_not_bootstrap_after_disk_loss() {
    let mut cluster = Cluster::start();
    for _ in 0..2 {
        let (id, _) = join_host(&mut cluster);
        let path = format!("/v1/members/{id}/promote");
        assert_eq!(cluster.retry_request("POST", &path, "").status, 200);
    }
    (1..=3).for_each(|machine| {
        assert_eq!(rejoin_after_disk_loss(&mut cluster, machine, machine), machine + 5);
    });
    // Nodes 4 and 5 keep running. Their membership lists these hosts as nodes 6 to 8.
    lose_disks(&mut cluster, &[1, 2, 3]);
    (1..=3).for_each(|id| cluster.restart(id));
    wait_not_bootstrapped(&cluster, &[1, 2, 3]);
}

#[test]
#[ignore = "slow: replaces a member and restarts two"]
fn data_directory_of_another_node_is_rejected() {
    let mut cluster = Cluster::start();
    assert_eq!(rejoin_after_disk_loss(&mut cluster, 2, 2), 4);
    let swap = |cluster: &mut Cluster| {
        let aside = cluster.dir.path().join("aside");
        let (two, three) = (cluster.data(2), cluster.data(3));
        for (from, to) in [(&two, &aside), (&three, &two), (&aside, &three)] {
            std::fs::rename(from, to).expect("the file is renamed");
        }
    };
    cluster.kill(2);
    cluster.kill(3);
    swap(&mut cluster);
    for (id, why) in [
        (2, "belongs to node 3, but the configuration is for node 2"),
        (3, "belongs to node 4 (it joined with node_id = 2), but the configuration is for node 3"),
    ] {
        cluster.restart(id);
        assert_ne!(cluster.wait_exit(id), 0);
        assert!(cluster.log(id).contains(why), "{}", cluster.log(id));
    }
    swap(&mut cluster);
    for id in 2..=3 {
        cluster.restart(id);
        cluster.wait_ready(id);
    }
}

#[test]
fn join_with_address_of_live_member_is_rejected() {
    let mut cluster = Cluster::start();
    let token = invite(&cluster, "{}").text("join_token");
    // The configuration is a copy of node 2's, except for the listen addresses.
    assert_eq!(cluster.add_host(2), 4);
    cluster.restart_with(4, &token);
    assert_exits_with(&mut cluster, 4, "node 2 is running there; set node_id = 4");
    assert_eq!(roles(&cluster).len(), 3);
}

#[test]
fn removed_node_explains_how_to_rejoin() {
    let mut cluster = Cluster::start();
    let forced = cluster.retry_request("DELETE", "/v1/members/2?force=true", "");
    assert_eq!(forced.status, 200, "{forced:?}");
    assert_exits_with(&mut cluster, 2, "it was removed from this cluster");
    let token = invite(&cluster, "{}").text("join_token");
    cluster.restart_with(2, &token);
    assert_exits_with(&mut cluster, 2, "empty the data directory");
    lose_disks(&mut cluster, &[2]);
    cluster.restart(2);
    assert_exits_with(&mut cluster, 2, "with a join token from `oarlock members add`, in --join");
    cluster.restart_with(2, &token);
    cluster.wait_ready(2);
    wait_roles(&cluster, &[(1, true), (3, true), (4, false)]);
}

/// Waits until each node logs that it will not bootstrap, and asserts that it has no cluster
/// identity.
fn wait_not_bootstrapped(cluster: &Cluster, ids: &[u64]) {
    for id in ids {
        eventually("the node logs why it does not bootstrap", || {
            cluster.log(*id).contains("BOOTSTRAP BLOCKED").then_some(())
        });
        assert!(!cluster.data(*id).join("identity").exists(), "node {id} is part of a cluster");
    }
}

#[test]
#[ignore = "slow: waits for three bootstraps"]
fn initial_members_keep_no_second_cluster_after_disk_loss() {
    let mut cluster = Cluster::start();
    for _ in 0..2 {
        let (id, _) = join_host(&mut cluster);
        let path = format!("/v1/members/{id}/promote");
        assert_eq!(cluster.retry_request("POST", &path, "").status, 200);
    }
    let warning = "members are missing from the `members` setting";
    eventually("node 1 warns of its list", || cluster.log(1).contains(warning).then_some(()));
    lose_disks(&mut cluster, &[1, 2, 3]);
    (1..=3).for_each(|id| cluster.restart(id));
    wait_not_bootstrapped(&cluster, &[1, 2, 3]);
    // With nodes 4 and 5 down, nothing prevents a second cluster from bootstrapping. Its nodes must
    // exit when the older cluster returns.
    lose_disks(&mut cluster, &[1, 2, 3]);
    (4..=5).for_each(|id| cluster.kill(id));
    (1..=3).for_each(|id| cluster.restart(id));
    (1..=3).for_each(|id| cluster.wait_ready(id));
    assert!(cluster.log(2).contains("BOOTSTRAPPING A NEW CLUSTER"), "{}", cluster.log(2));
    (4..=5).for_each(|id| cluster.restart(id));
    (1..=3).for_each(|id| assert_exits_with(&mut cluster, id, "an older cluster is back"));
}

/// Writes the current member list into the configuration files of the given nodes.
fn list_members(cluster: &Cluster, of: &[u64]) {
    let members = cluster.retry_request("GET", "/v1/members", "");
    let member = |entry: &serde_json::Value| {
        let text = |field: &str| entry[field].as_str().expect("the address is a string").to_owned();
        let id = entry["id"].as_u64().expect("`id` is a number");
        Member { id, peer_address: text("peer_address"), api_address: text("api_address") }
            .to_string()
    };
    let members: Vec<String> =
        members.body["members"].as_array().expect("an array").iter().map(member).collect();
    for id in of {
        let text = std::fs::read_to_string(cluster.config(*id)).expect("the config is readable");
        let list = format!("members = [{}]", members.join(", "));
        let line = |line: &str| {
            if line.starts_with("members") { list.clone() } else { line.to_owned() }
        };
        let text: Vec<String> = text.lines().map(line).collect();
        std::fs::write(cluster.config(*id), text.join("\n")).expect("the config is written");
    }
}

#[test]
#[ignore = "slow: replaces three members"]
fn hosts_of_replaced_members_do_not_bootstrap() {
    let mut cluster = Cluster::start();
    for old in 1..=3 {
        let (new, _) = join_host(&mut cluster);
        let (path, with) = (format!("/v1/members/{old}/replace"), format!(r#"{{"with":{new}}}"#));
        // On a busy host the request may need a retry while the first attempt is still in progress.
        eventually("the member is replaced", || {
            (cluster.retry_request("POST", &path, &with).status == 200).then_some(())
        });
        assert_exits_with(&mut cluster, old, "it was removed from this cluster");
    }
    list_members(&cluster, &[4, 5, 6]);
    for id in 4..=6 {
        cluster.kill(id);
        cluster.restart(id);
        cluster.wait_ready(id);
    }
    lose_disks(&mut cluster, &[1, 2, 3]);
    (1..=3).for_each(|id| cluster.restart(id));
    wait_not_bootstrapped(&cluster, &[1, 2, 3]);
    // The cluster of the replacement nodes still serves requests.
    let wanted = r#"{"owner":"me","ttl_ms":1000}"#;
    let response =
        send_request(cluster.api(4), "POST", "/v1/locks/still", wanted, Duration::from_secs(30));
    assert_eq!(response.expect("the request is answered").status, 200);
}

/// Assigns new peer ports to the nodes `moved`, but updates only the configuration files of the
/// nodes `updated`.
fn assign_peer_ports(cluster: &Cluster, moved: &[u64], updated: &[u64]) {
    let text = std::fs::read_to_string(cluster.config(1)).expect("the config is readable");
    let peer = |id: u64| {
        let entry = text.split(&format!("{{ id = {id}, peer_address = \"")).nth(1);
        entry.and_then(|rest| rest.split('"').next()).expect("the member has an address").to_owned()
    };
    let ports = crate::support::cluster::free_ports(moved.len());
    let changes: Vec<(String, String)> = moved
        .iter()
        .zip(ports)
        .map(|(id, port)| (peer(*id), format!("127.0.0.1:{port}")))
        .collect();
    for id in updated {
        let mut text = std::fs::read_to_string(cluster.config(*id)).expect("a readable file");
        for (from, to) in &changes {
            text = text.replace(from, to);
        }
        std::fs::write(cluster.config(*id), text).expect("the config is written");
    }
}

/// Waits until the peer address of every member matches the configuration file of node `updated`.
fn wait_moved(cluster: &Cluster, updated: u64) {
    let text = std::fs::read_to_string(cluster.config(updated)).expect("the config is readable");
    eventually("the membership has the new addresses", || {
        let response = cluster.retry_request("GET", "/v1/members", "");
        let members = response.body["members"].as_array()?;
        let is_there = |member: &serde_json::Value| {
            member["peer_address"].as_str().is_some_and(|address| text.contains(address))
        };
        members.iter().all(is_there).then_some(())
    });
}

#[test]
#[ignore = "slow: restarts every node twice"]
fn cluster_recovers_after_all_peer_addresses_change() {
    let mut cluster = Cluster::start();
    let kept = cluster.acquire("kept", r#"{"owner":"me","ttl_ms":600000}"#);
    (1..=3).for_each(|id| cluster.kill(id));
    assign_peer_ports(&cluster, &[1, 2, 3], &[1, 2, 3]);
    (1..=3).for_each(|id| cluster.restart(id));
    (1..=3).for_each(|id| cluster.wait_ready(id));
    let lock = cluster.retry_request("GET", "/v1/locks/kept", "");
    assert_eq!(lock.body["holders"][0]["token"], kept.number("token"));
    wait_moved(&cluster, 1);

    // One node changes its address, and only its own configuration is updated.
    let moved = cluster.leader(None) % 3 + 1;
    cluster.kill(moved);
    assign_peer_ports(&cluster, &[moved], &[moved]);
    cluster.restart(moved);
    cluster.wait_ready(moved);
    wait_moved(&cluster, moved);
    // The other nodes get the new address from the membership, even after they restart.
    for id in (1..=3).filter(|id| *id != moved) {
        cluster.kill(id);
        cluster.restart(id);
        cluster.wait_ready(id);
    }
}

#[test]
fn first_node_logs_its_version_and_the_peers_that_it_waits_for() {
    let mut cluster = Cluster::configured("");
    cluster.restart(1);
    eventually("both peers are logged", || {
        let log = cluster.log(1);
        (log.contains("waiting for node 2") && log.contains("waiting for node 3")).then_some(())
    });
    let log = cluster.log(1);
    let first = log.lines().next().unwrap_or_default();
    let version = env!("CARGO_PKG_VERSION");
    assert!(first.contains("starting oarlock") && first.contains(version), "{log}");
}
