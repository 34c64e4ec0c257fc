//! The repository fails, or is damaged.

use super::{CREDENTIALS, Repository, format, now};
use catstore_harness::background::{Background, PATIENCE};
use catstore_harness::{Cluster, Fleet, binary, list_files, run_command, sleep_ms, wait_until, wait_up_to};
use rustix::process::Signal;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

#[test]
#[ignore = "make test-all"]
fn group_that_gets_slots_before_its_first_object_leaves_no_gap() {
    let Fleet { members: servers, env, .. } = Fleet::start(3, &[]);
    let repository = Repository::directory(&env);
    let mut archiver = repository.follow(&servers[0].address(), &[]);
    archiver.wait_for(&["a chain starts"]);

    // The archiver sees the group while it is empty, but can write nothing of it. Its ID is that of its first member.
    let obstacle = Path::new(&repository.location).join("group-3");
    fs::write(&obstacle, "").unwrap();
    let _added = env.join_new_group(&servers[0], &[]);
    archiver.wait_for(&["cannot write"]);
    (0..20).for_each(|number| drop(servers[0].put(format!("key{number}"), "value")));
    env.run_at(&servers[0], &["rebalance", "--accept-fewer-copies"]).assert_exit(0);
    let moment = format(now());
    archiver.signal(Signal::TERM);
    archiver.process.0.wait().unwrap();
    let status = || env.run_at(&servers[0], &["status"]).text();

    fs::remove_file(obstacle).unwrap();
    let _restarted = repository.follow(&servers[0].address(), &[]);
    repository.catch_up();
    assert_eq!(repository.periods().len(), 1);
    assert!(repository.restore(&["--dry-run", "--at", &moment]).assert_exit(0).text().contains("20 keys"));
    assert!(archiver.assert_exit(3).contains("but group 3"));
    wait_until("the problem is over", || (!status().contains("cannot write")).then_some(()));
}

#[test]
#[ignore = "make test-all"]
fn older_base_replaces_a_damaged_one() {
    let cluster = Cluster::start();
    let repository = Repository::directory(&cluster.env);
    for key in ["first", "second"] {
        let mut archiver = repository.follow(&cluster.server.address(), &["--new-base"]);
        archiver.wait_for(&["a chain starts"]);
        cluster.server.put(key, "value");
        archiver.signal(Signal::TERM);
        archiver.assert_exit(0);
    }
    let files = list_files(Path::new(&repository.location));
    let newest = files.iter().filter(|path| path.ends_with("000000")).max().unwrap();
    let mut part = fs::read(newest).unwrap();
    *part.last_mut().unwrap() ^= 1;
    fs::write(newest, part).unwrap();
    let output = repository.restore(&["--dry-run"]).assert_exit(0);
    assert!(output.text().contains("verified 2 keys") && output.stderr.contains("older base"), "{output:?}");
}

#[test]
#[ignore = "make qualify SUITES=backup"]
fn bucket_is_left_alone_while_idle_and_a_lost_upload_is_no_damage() {
    let cluster = Cluster::start();
    let master = cluster.server.address();
    let repository = Repository::any(&cluster.env);
    let (_, proxy) = repository.server.as_ref().expect("CATSTORE_TEST_S3 is set");
    cluster.server.put("old", "value");
    let mut archiver = repository.follow(&master, &[]);
    archiver.wait_for(&["a chain starts"]);
    wait_up_to(PATIENCE, "the archiver is idle", || {
        sleep_ms(5000);
        proxy.take_requests().is_empty().then_some(())
    });

    // The present can be restored nevertheless, here with the keys of a profile.
    let profile = CREDENTIALS.map(|(name, value)| format!("{} = {value}\n", name.to_lowercase())).concat();
    fs::write(cluster.env.path("credentials"), format!("[backup]\n{profile}")).unwrap();
    let mut restore =
        repository.command(&["restore", &repository.location, "--into", "copy/", "--master", &master]);
    restore.args(["--at", &format(now())]).env_remove(CREDENTIALS[0].0).env_remove(CREDENTIALS[1].0);
    restore.env("AWS_PROFILE", "backup").env("AWS_SHARED_CREDENTIALS_FILE", cluster.env.path("credentials"));
    run_command(restore, b"").assert_exit(0);
    cluster.server.assert_value("copy/old", "value");

    // One segment never arrives, while later ones do.
    let is_upload = |request: &str| request.starts_with("PUT") && request.contains("/log/");
    let mut lost: Option<String> = None;
    proxy.throttle(move |request| is_upload(request) && *lost.get_or_insert(request.to_owned()) == request);
    proxy.take_requests();
    let mut uploads = BTreeSet::new();
    wait_until("uploads have overtaken it, and the status shows it", || {
        cluster.server.put("new", "value");
        uploads.extend(proxy.take_requests().into_iter().filter(|request| is_upload(request)));
        (uploads.len() > 2 && cluster.run(&["status"]).text().contains("SlowDown")).then_some(())
    });
    archiver.signal(Signal::TERM);
    assert!(archiver.assert_exit(3).contains("unarchived writes"));
    repository.list().assert_exit(0);
    repository.restore(&["--dry-run"]).assert_exit(0);

    proxy.throttle(|_| false);
    let _restarted = repository.follow(&master, &[]);
    repository.catch_up();
    assert_eq!(repository.periods().len(), 1);
    assert!(repository.restore(&["--dry-run"]).assert_exit(0).text().contains("verified 3 keys"));
}

#[test]
#[ignore = "make qualify SUITES=backup"]
fn archiver_that_was_overtaken_while_it_started_leaves_no_gap() {
    let cluster = Cluster::start();
    let master = cluster.server.address();
    let repository = Repository::any(&cluster.env);
    let (_, proxy) = repository.server.as_ref().expect("CATSTORE_TEST_S3 is set");
    cluster.server.put("key", "value");

    // The first archiver takes the lease, but cannot record its session.
    let is_session = |request: &str| request.starts_with("PUT") && request.contains("/sessions/");
    let mut first: Option<String> = None;
    proxy.throttle(move |request| is_session(request) && *first.get_or_insert(request.to_owned()) == request);
    let mut slow = repository.follow(&master, &[]);
    wait_up_to(PATIENCE, "it tries", || {
        proxy.take_requests().into_iter().find(|request| is_session(request))
    });

    // Another one takes over, and stops again.
    let mut other = repository.follow(&master, &[]);
    other.wait_for(&["a chain starts"]);
    other.signal(Signal::TERM);
    other.assert_exit(0);

    proxy.throttle(|_| false);
    let status = wait_up_to(PATIENCE, "the first one gives up", || {
        assert!(!slow.output.text().contains("archiving cluster"), "{}", slow.output.text());
        slow.process.0.try_wait().unwrap()
    });
    assert_eq!(status.code(), Some(4), "{}", slow.output.text());
    let _restarted = repository.follow(&master, &[]);
    repository.catch_up();
    assert_eq!(repository.periods().len(), 1);
}

/// `CATSTORE_TEST_ROUNDS` sets the number of kills.
#[test]
#[ignore = "make test-all"]
fn archivers_on_several_machines_take_over_from_each_other() {
    let cluster = Cluster::start();
    let address = cluster.server.address();
    let repository = Repository::any(&cluster.env);
    let mut archivers = [(); 3].map(|()| repository.follow(&address, &[]));
    let rounds: usize = std::env::var("CATSTORE_TEST_ROUNDS").map_or(3, |count| count.parse().unwrap());
    let mut writes = 0;
    for round in 0..=rounds {
        // Like a service manager, start those again that have exited.
        let active = wait_up_to(PATIENCE, "an archiver has taken over", || {
            cluster.server.put(format!("key{writes}"), "value");
            writes += 1;
            for archiver in &mut archivers {
                if let Some(status) = archiver.process.0.try_wait().unwrap() {
                    assert!(matches!(status.code(), None | Some(4)), "{}", archiver.output.text());
                    *archiver = repository.follow(&address, &[]);
                }
            }
            archivers.iter().position(|archiver| archiver.output.text().contains("archiving cluster"))
        });
        if round == 0 || round == rounds {
            repository.catch_up();
        }
        if round < rounds {
            sleep_ms(round as u64 * 700 % 2500);
            archivers[active].signal(Signal::KILL);
            archivers[active].process.0.wait().unwrap();
        }
    }
    assert_eq!(repository.periods().len(), 1, "{}", repository.list().text());
    assert!(repository.restore(&["--dry-run"]).assert_exit(0).text().contains(&format!("{writes} keys")));

    // On another machine, a directory with the same name would be another repository.
    drop(archivers);
    let elsewhere = Repository {
        location: cluster.env.path("elsewhere").display().to_string(),
        ..Repository::directory(&cluster.env)
    };
    assert!(elsewhere.follow(&address, &[]).assert_exit(2).contains("lacks that history"));
}

#[test]
#[ignore = "make test-all"]
fn archiver_stops_although_its_cluster_does_not_respond() {
    let cluster = Cluster::start();
    let repository = Repository::directory(&cluster.env);
    let mut archiver = repository.follow(&cluster.server.address(), &[]);
    archiver.wait_for(&["a chain starts"]);
    cluster.server.put("key", "value");
    cluster.server.signal(Signal::STOP);
    archiver.signal(Signal::TERM);
    assert!(archiver.assert_exit(3).contains("the next archiver will store them"));

    cluster.server.signal(Signal::CONT);
    let _next = repository.follow(&cluster.server.address(), &[]);
    repository.catch_up();
    assert_eq!(repository.periods().len(), 1);
}

#[test]
#[ignore = "make test-all"]
fn list_notices_an_archiver_that_starts_while_it_waits() {
    let cluster = Cluster::start();
    let repository = Repository::directory(&cluster.env);
    let archiver = repository.follow(&cluster.server.address(), &[]);
    repository.catch_up();
    drop(archiver);

    let mut command = cluster.env.command(binary());
    command.args(["restore", "list", "--master", &cluster.server.address()]);
    let mut list = Background::start(command);
    list.wait_for(&["waiting"]);
    let _next = repository.follow(&cluster.server.address(), &[]);
    repository.catch_up();
    let output = list.assert_exit(0);
    assert!(!output.contains("has not caught up"), "{output}");
}

#[test]
#[ignore = "make test-all"]
fn a_listing_that_is_cut_short_without_a_token_is_completed() {
    use std::io::{BufRead as _, Write as _};
    let cluster = Cluster::start();
    let repository = Repository::directory(&cluster.env);
    let archiver = repository.follow(&cluster.server.address(), &[]);
    for key in ["a", "b", "c"] {
        cluster.run(&["put", key, "1"]).assert_exit(0);
        repository.catch_up();
    }
    drop(archiver);

    // A bucket that lists two objects at a time.
    let root = std::path::PathBuf::from(&repository.location);
    let name_of = |path: &std::path::PathBuf| path.strip_prefix(&root).unwrap().to_str().unwrap().to_owned();
    let files = catstore_harness::list_files(&root);
    let objects = std::collections::BTreeMap::from_iter(
        files.iter().map(|path| (name_of(path), std::fs::read(path).unwrap())),
    );
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let head: Vec<String> = std::io::BufReader::new(&stream)
                .lines()
                .map_while(Result::ok)
                .take_while(|line| !line.is_empty())
                .collect();
            let Some(target) = head.first().and_then(|line| line.split(' ').nth(1)) else { continue };
            let target = target.replace("%2F", "/");
            let body = objects.get(target.trim_start_matches("/bucket/")).cloned().unwrap_or_else(|| {
                let after =
                    target.split(['?', '&']).find_map(|part| part.strip_prefix("start-after=")).unwrap_or("");
                let rows =
                    objects.iter().filter(|(name, _)| name.as_str() > after).take(2).map(|(name, bytes)| {
                        format!(
                            "<Contents><Key>{name}</Key><Size>{}</Size>\
                        <LastModified>2020-01-01T00:00:00Z</LastModified></Contents>",
                            bytes.len()
                        )
                    });
                let rows = String::from_iter(rows);
                format!("<ListBucketResult><IsTruncated>true</IsTruncated>{rows}</ListBucketResult>").into()
            });
            let head =
                format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\nConnection: close\r\n\r\n", body.len());
            let _ = (&stream).write_all(&[head.as_bytes(), &body].concat());
        }
    });

    let target = Cluster::start();
    let mut restore = repository.command(&["restore", "s3://bucket", "--master", &target.server.address()]);
    restore.env("AWS_ENDPOINT_URL", endpoint);
    catstore_harness::run_command(restore, b"").assert_exit(0);
    assert_eq!(target.run(&["list"]).text().lines().count(), 3);
}

#[test]
#[ignore = "make qualify SUITES=backup"]
fn status_says_that_a_bucket_keeps_versions() {
    let mut cluster = Cluster::start();
    let repository = Repository::any(&cluster.env);
    let (_, proxy) = repository.server.as_ref().expect("CATSTORE_TEST_S3 is set");
    let _archiver = repository.follow(&cluster.server.address(), &[]);
    repository.catch_up();
    assert!(!cluster.run(&["status"]).text().contains("versioning"));

    proxy.keep_versions();
    wait_until("the status says so", || {
        cluster.server.put("key", "value");
        cluster.run(&["status"]).text().contains("lifecycle rule").then_some(())
    });
    cluster.server.kill_and_restart();
    wait_until("it still does", || cluster.run(&["status"]).text().contains("lifecycle rule").then_some(()));
}
