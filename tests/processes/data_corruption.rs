//! "A bit rotted and I got a wrong value." Bits are flipped and files are cut all over a closed data folder. After that
//! each value is right, or the worker does not serve it and says which file is damaged.

use crate::common::node_process::kv;
use crate::common::{
    Cluster, NodeSpec, Rng, Session, WAIT_TIMEOUT, copy_dir, free_port, list_files, listed_keys,
};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

const PLACES: u64 = 32;

/// Fills a worker with values in tables and in the log, and closes it. Gives what it holds.
fn closed_folder(cluster: &mut Cluster) -> BTreeMap<String, Vec<u8>> {
    let (mut truth, mut dice) = (BTreeMap::new(), Rng::new(7));
    for round in 0..3 {
        for number in 0..40 {
            let key = format!("key {}", (round * 25 + number) % 100);
            let value = dice.bytes(if number % 10 == 0 { 40_000 } else { 300 });
            cluster.worker.put(&key, &value);
            truth.insert(key, value);
        }
        let gone = format!("key {round}");
        cluster.worker.request("DELETE", &kv(&gone), &[], None).assert_status(204);
        truth.remove(&gone);
        cluster.worker.stop();
        if round < 2 {
            cluster.worker.restart();
        }
    }
    truth
}

/// Damages one file of `folder`; says what was done.
fn damage(folder: &Path, dice: &mut Rng) -> String {
    let mut files = list_files(folder);
    files.retain(|file| fs::metadata(file).is_ok_and(|meta| meta.len() > 0));
    let file = &files[dice.below(files.len() as u64) as usize];
    let mut bytes = fs::read(file).expect("a file of the folder");
    // The log's files are made large at once: most damage should hit what was written.
    let written = bytes.iter().rposition(|byte| *byte != 0).map_or(1, |last| last + 1) as u64;
    let (place, bit) = (dice.below(written) as usize, dice.below(8));
    let cut = dice.below(4) == 0;
    match cut {
        true => bytes.truncate(place),
        false => bytes[place] ^= 1 << bit,
    }
    fs::write(file, &bytes).expect("the damaged file");
    format!("{}: bit {bit} of byte {place} of {written}, cut there: {cut}", file.display())
}

/// Starts on a damaged folder, and judges what it does.
fn judge(launch: &NodeSpec, truth: &BTreeMap<String, Vec<u8>>, what: &str) -> &'static str {
    let folder = format!("{}/", launch.data.display());
    let names_a_file = |said: &str| assert!(said.contains(&folder), "{what}: no file is named:\n{said}");
    let mut node = match launch.try_spawn() {
        Ok(node) => node,
        Err(outcome) => {
            names_a_file(&outcome.assert_exit(5).stderr);
            return "refused";
        }
    };
    let mut session = Session::new(node.port);
    let mut get = |path: &str| match session.send("GET", path, &[], None) {
        Ok(reply) if reply.status < 500 => Ok(reply.assert_status(200)),
        Ok(reply) => Err(reply.text()),
        Err(error) => Err(error.to_string()),
    };
    let right = truth.iter().try_for_each(|(key, value)| {
        get(&kv(key)).map(|reply| assert!(reply.body == *value, "{what}: {key} has a wrong value"))
    });
    let right = right.and_then(|()| get("/kv?limit=1000"));
    match right {
        Ok(page) => {
            assert!(
                listed_keys(&page.json()).iter().eq(truth.keys()),
                "{what}: the list is not what was stored"
            );
            "right"
        }
        // One value is damaged, and nobody else has it: the others are served.
        Err(error) if error.contains("value_hurt") => {
            names_a_file(&error);
            "hurt"
        }
        // It found the damage while it served: then it serves no longer, and says why.
        Err(error) => {
            match session.send("GET", "/health", &[], None) {
                Ok(health) => drop(health.assert_status(503)),
                Err(_) => assert_eq!(node.wait(WAIT_TIMEOUT), 5, "{what}: {error}\n{}", node.log()),
            }
            names_a_file(&format!("{error}\n{}", node.log()));
            "stopped"
        }
    }
}

#[test]
fn no_damage_gives_a_wrong_value() {
    let mut cluster = Cluster::start();
    let truth = closed_folder(&mut cluster);
    // Without the master, which would take each copy after the first for an old one.
    cluster.master.stop();
    let (cluster, seed) = (&cluster, Rng::from_env().next_u64());
    let judged = |place: u64| {
        let folder = cluster.env.path(format!("damaged {place}"));
        copy_dir(&cluster.worker.data, &folder);
        let what = damage(&folder, &mut Rng::new(seed.wrapping_add(place)));
        let launch = cluster.worker.spec.clone().data(&folder).port(free_port());
        let verdict = judge(&launch, &truth, &what);
        fs::remove_dir_all(&folder).unwrap();
        verdict
    };
    // Side by side: a start without a master is mostly waiting.
    let verdicts: Vec<&str> = std::thread::scope(|scope| {
        let judged = &judged;
        let quarters = [0, 1, 2, 3]
            .map(|first| scope.spawn(move || (first..PLACES).step_by(4).map(judged).collect::<Vec<_>>()));
        quarters.into_iter().flat_map(|quarter| quarter.join().expect("verdicts")).collect()
    });
    println!("{verdicts:?}");
    assert!(verdicts.contains(&"refused"), "no place was noticed at a start: {verdicts:?}");
}
