//! Other users of the machine can read nothing through catstore that they could not read without it.

use catstore_harness::{Cluster, TestEnv, binary, free_port, has_program, list_files, run_command, skip};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;

const NOBODY: u32 = 65534;

fn set_mode(path: impl AsRef<Path>, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

fn is_private(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|metadata| metadata.permissions().mode() & 0o077 == 0)
}

#[test]
fn existing_data_directory_becomes_private() {
    let env = TestEnv::new();
    for role in ["master", "server"] {
        let spec = env.node_spec(role, free_port(), &[]);
        fs::create_dir(&spec.data).unwrap();
        set_mode(&spec.data, 0o755);
        let _node = spec.spawn();
        // The node may rename a file after it was listed.
        let mut public = list_files(&spec.data);
        public.retain(|path| !is_private(path) && path.exists());
        // The directory of a server only holds those of its roles, and may hold other things.
        let own = if role == "server" { spec.data.join("worker") } else { spec.data.clone() };
        assert!(is_private(&own) && public.is_empty(), "{role}: {public:?}");
    }
}

#[test]
fn token_is_not_added_to_a_file_that_everybody_can_read() {
    let env = TestEnv::new();
    let file = env.path("cwd/catstore-token");
    env.run(&["token"]).assert_exit(0);
    set_mode(&file, 0o644);
    env.run(&["token", "--role", "admin"]).assert_exit(0);
    assert!(is_private(&file));
}

#[test]
fn archives_and_exports_are_private_even_if_a_shell_creates_them() {
    let cluster = Cluster::start();
    cluster.server.put("card", "1234");
    let script = "umask 022; $0 backup a.tar && $0 backup - >b.tar && $0 export c.rdb && $0 export - >d.rdb";
    let mut shell = cluster.env.command("sh");
    shell.args(["-c", script, binary()]).env("CATSTORE_MASTER", cluster.server.address());
    run_command(shell, &[]).assert_exit(0);
    for name in ["a.tar", "b.tar", "c.rdb", "d.rdb"] {
        assert!(is_private(&cluster.env.path("cwd").join(name)), "{name}");
    }
}

#[test]
fn backup_replaces_the_target_of_a_link_and_not_the_link() {
    let cluster = Cluster::start();
    let [link, target] = ["cwd/latest.tar", "cwd/monday.tar"].map(|name| cluster.env.path(name));
    fs::write(&target, "old").unwrap();
    std::os::unix::fs::symlink(&target, &link).unwrap();
    cluster.run(&["backup", "latest.tar"]).assert_exit(0);
    assert!(link.is_symlink() && is_private(&target));
    cluster.run(&["restore", "monday.tar", "--dry-run"]).assert_exit(0);
}

#[test]
#[ignore = "make test-all"]
fn put_file_gives_another_user_only_public_files() {
    if !rustix::process::geteuid().is_root() || !has_program("curl") {
        return skip("acting as another user needs root and curl");
    }
    let env = TestEnv::new();
    let home = tempfile::tempdir_in("/tmp").unwrap();
    fs::create_dir(home.path().join("closed")).unwrap();
    for (name, mode) in [("public", 0o644), ("secret", 0o600), ("closed/letter", 0o644)] {
        fs::write(home.path().join(name), name).unwrap();
        set_mode(home.path().join(name), mode);
    }
    set_mode(home.path(), 0o755);
    set_mode(home.path().join("closed"), 0o700);
    let server = env.node_spec("server", free_port(), &[]).cwd(home.path()).spawn();

    let status_for = |user: u32, path: &str| {
        let mut curl = std::process::Command::new("curl");
        curl.args(["-q", "--noproxy", "*", "-s", "-o", "/dev/null", "-w", "%{http_code}"])
            .uid(user)
            .gid(user);
        curl.arg(format!("http://{}/put_file/key/{path}", server.address()));
        run_command(curl, &[]).text()
    };
    let paths = ["public", "secret", "closed/letter", "closed/missing"];
    assert_eq!(paths.map(|path| status_for(NOBODY, path)), ["200", "403", "403", "403"]);
    server.assert_value("key", "public");
    assert_eq!(paths.map(|path| status_for(0, path)), ["200", "200", "200", "404"]);
}
