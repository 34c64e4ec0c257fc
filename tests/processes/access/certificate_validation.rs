//! A node does not use a certificate that clients or peers would reject, and reports why it is invalid.

use catstore_harness::{CmdOutput, TestEnv, binary, free_port, run_command, wait_until};

const TLS: [&str; 6] = ["--tls-cert", "cat.pem", "--tls-key", "cat.key", "--ca", "catstore-ca.pem"];

fn shell(env: &TestEnv, script: &str) -> CmdOutput {
    let mut command = env.command("sh");
    command.args(["-ec", script]).env("CATSTORE_BIN", binary());
    run_command(command, &[])
}

/// Returns a command that replaces `cat.pem` with a certificate for the same key, signed by the cluster's CA.
fn sign(name: &str) -> String {
    format!(
        "openssl x509 -req -in cat.csr -CA catstore-ca.pem -CAkey catstore-ca.key -days 30 -out next.pem \
         -extfile {name}.ext; mv next.pem cat.pem"
    )
}

fn env_with_certificate() -> TestEnv {
    let env = TestEnv::new();
    let script = "$CATSTORE_BIN token tls cat; openssl req -new -key cat.key -subj /CN=localhost -out cat.csr
        echo subjectAltName=IP:127.0.0.1 > right.ext; echo subjectAltName=DNS:elsewhere > wrong.ext";
    shell(&env, script).assert_exit(0);
    env
}

#[test]
#[ignore = "make test-all"]
fn invalid_certificate_does_not_replace_a_valid_one() {
    if !catstore_harness::has_program("openssl") {
        return;
    }
    let env = env_with_certificate();
    let server = env.server(&TLS);
    let connects = |ca: &str| {
        shell(&env, &format!("curl -fsS --cacert {ca} https://{}/cluster", server.address())).code == 0
    };
    let other_authority =
        "mkdir new; $CATSTORE_BIN token tls cat --file new/token; cp new/cat.pem new/cat.key .";
    for (script, reason) in [
        (sign("wrong"), "wrong name"),
        (format!("faketime -f -60d {}", sign("right")), "has expired"),
        // A 30-day certificate that expires in 50 seconds.
        (format!("faketime -f -{} {}", 30 * 86_400 - 50, sign("right")), "expires within"),
        (other_authority.to_owned(), "another authority"),
    ] {
        shell(&env, &script).assert_exit(0);
        wait_until(reason, || {
            assert!(connects("catstore-ca.pem"), "{reason}: {}", server.log());
            server.log().contains(reason).then_some(())
        });
        assert!(connects("catstore-ca.pem"), "{reason}");
    }
    // Trusting the new CA makes the last certificate valid, although its file has not changed.
    shell(&env, "cat new/catstore-ca.pem >> catstore-ca.pem").assert_exit(0);
    wait_until("the new certificate is in use", || connects("new/catstore-ca.pem").then_some(()));
}

#[test]
#[ignore = "make test-all"]
fn unusable_certificate_is_reported_with_the_reason() {
    if !catstore_harness::has_program("openssl") {
        return;
    }
    let env = env_with_certificate();
    let self_signed = |key: &str, options: &str| {
        format!(
            "openssl req -x509 -newkey {key} -keyout cat.key -out cat.pem -subj /CN=localhost {options}
             cp cat.pem catstore-ca.pem"
        )
    };
    let p256 = "ec -pkeyopt ec_paramgen_curve:P-256";
    let leaf = "-nodes -addext basicConstraints=critical,CA:FALSE";
    for (script, reason) in [
        (format!("faketime -f +9d {}", sign("right")), "not valid yet"),
        (sign("right").replace("-extfile right.ext", ""), "subjectAltName"),
        (self_signed(p256, "-nodes"), "CA:FALSE"),
        (self_signed(p256, leaf), "has no subjectAltName"),
        (self_signed(p256, "-passout pass:secret"), "encrypted"),
        (self_signed("ec -pkeyopt ec_paramgen_curve:P-521", leaf), "unsupported type"),
    ] {
        shell(&env, &script).assert_exit(0);
        let error = env.node_spec("server", free_port(), &TLS).expect_failure().stderr;
        assert!(error.contains(reason), "{reason}: {error}");
    }
    // A certificate created as the error messages suggest is accepted.
    shell(&env, &self_signed(p256, &format!("{leaf} -addext subjectAltName=IP:127.0.0.1"))).assert_exit(0);
    env.server(&TLS);
}
