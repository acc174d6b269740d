//! Paths of the settings that change while an engine runs. Each test runs with a root directory of its own,
//! and with Landlock alone.

use std::os::unix::fs::symlink;

use super::*;

/// A directory of a host, with a sandbox that names paths in it.
struct Host {
    top: tempfile::TempDir,
    sandbox: Sandbox,
}

/// The paths of the settings, relative to the directory of a [`Host`].
#[derive(Default)]
struct Named {
    read: &'static [&'static str],
    write: &'static [&'static str],
    hidden: &'static [&'static str],
}

/// Runs a test for each way to protect files. The shell script `prepare` runs before the sandbox is made.
fn on_each_host(test: &str, prepare: &str, named: &Named, check: impl Fn(&Host)) {
    if is_skipped(
        test,
        &Sandbox::new(&Options::default()).unwrap(),
        &[Part::OwnRoot, Part::Landlock],
    ) {
        return;
    }

    for missing in [&[Part::OwnProcesses][..], &[Part::OwnRoot, Part::User]] {
        let top = tempfile::tempdir().unwrap();
        change(top.path(), prepare);
        let full = |names: &[&str]| names.iter().map(|name| top.path().join(name)).collect();
        let (read, write, hidden) = (full(named.read), full(named.write), full(named.hidden));
        let sandbox =
            sandbox_without(missing, &Options { read, write, hidden, ..Options::default() });
        assert_eq!(sandbox.refused_part().unwrap(), None);
        check(&Host { top, sandbox });
    }
}

/// Runs a shell script outside the sandbox. Afterwards, the user of functions has all permissions.
fn change(directory: &Path, script: &str) {
    let script = format!("set -e; {script}; chmod -R a+rwX .");
    assert!(
        Command::new("sh").args(["-c", &script]).current_dir(directory).status().unwrap().success()
    );
}

impl Host {
    fn change(&self, script: &str) {
        change(self.top.path(), script);
    }

    /// What a new process reads in a file. The text is empty if the process cannot read it.
    fn read(&self, name: &str) -> String {
        let path = self.top.path().join(name);
        let arguments = ["-c".as_ref(), "cat \"$0\"".as_ref(), path.as_os_str()];
        let (process, [output, _errors]) =
            self.sandbox.start(Path::new("/bin/sh"), &arguments, vec![], vec![]).unwrap();
        let text = io::read_to_string(File::from(output)).unwrap();
        process.wait().unwrap();
        text.trim().to_owned()
    }
}

#[test]
fn a_new_process_gets_what_a_path_means_now() {
    let prepare = "mkdir v1; echo old >v1/key; ln -s v1 current; ln -s current/key key";
    let named = Named { read: &["key", "late"], ..Named::default() };
    on_each_host("a_new_process_gets_what_a_path_means_now", prepare, &named, |host| {
        assert_eq!(host.read("key"), "old");
        let before = host.sandbox.snapshot();
        assert_eq!(host.sandbox.snapshot().read, before.read);

        host.change("mkdir v2; echo new >v2/key; ln -sfn v2 current; rm -r v1");
        assert_eq!(host.read("key"), "new");
        assert_ne!(host.sandbox.snapshot(), before);

        // One path leads to nothing now, and the other one exists for the first time.
        host.change("rm -r v2; echo here >late");
        assert_eq!([host.read("key"), host.read("late")], ["", "here"]);

        host.change("rm late; mkdir late; echo inside >late/file; ln -sfn key current");
        assert_eq!(host.read("late/file"), "inside");
    });
}

#[test]
fn a_link_in_an_opened_directory_can_be_opened_too() {
    let prepare = "mkdir etc far; echo old >etc/key; echo new >far/key";
    let named = Named { read: &["etc", "etc/key"], ..Named::default() };
    on_each_host("a_link_in_an_opened_directory_can_be_opened_too", prepare, &named, |host| {
        host.change("ln -sf \"$PWD/far/key\" etc/key");
        assert_eq!(host.read("etc/key"), "new");
    });
}

#[test]
fn a_changed_path_does_not_open_the_files_of_the_engine() {
    let prepare = "mkdir -p good node/data; echo secret >node/data/key; ln -s good open";
    let named = Named { read: &["open"], hidden: &["node/data"], ..Named::default() };
    on_each_host("a_changed_path_does_not_open_the_files_of_the_engine", prepare, &named, |host| {
        host.change("ln -sfn node/data open");
        assert_eq!(host.read("open/key"), "");

        host.change("echo public >node/other; ln -sfn node open");
        assert_eq!([host.read("open/data/key"), host.read("open/other")], ["", "public"]);
    });
}

#[test]
fn a_secret_stays_hidden_when_it_is_renewed_or_moved() {
    let prepare = "mkdir -p all/v1; echo old >all/v1/tokens; ln -s v1/tokens all/tokens";
    let named = Named { read: &["all"], hidden: &["all/tokens"], ..Named::default() };
    on_each_host("a_secret_stays_hidden_when_it_is_renewed_or_moved", prepare, &named, |host| {
        host.change("cd all; mkdir v2; echo new >v2/tokens; ln -sf v2/tokens tokens; mv v1 former");
        host.change("echo public >all/v2/other");
        assert_eq!(host.read("all/v2/other"), "public");
        assert_eq!([host.read("all/v2/tokens"), host.read("all/former/tokens")], ["", ""]);

        host.change("rm -r all/former all/v2/tokens");
        assert_eq!(host.read("all/v2/other"), "public");
    });
}

#[test]
fn a_link_that_functions_may_have_made_opens_nothing() {
    let prepare = "mkdir -p up/sub home far; echo private >home/file; echo far >far/file; \
                   ln -s ../far up/first";
    let named = Named { read: &["up/first"], write: &["up", "up/sub"], ..Named::default() };
    on_each_host("a_link_that_functions_may_have_made_opens_nothing", prepare, &named, |host| {
        let top = host.top.path();
        fs::remove_dir(top.join("up/sub")).unwrap();
        symlink(top.join("home"), top.join("up/sub")).unwrap();
        assert_eq!([host.read("up/sub/file"), host.read("home/file")], ["", ""]);
        assert_eq!(host.read("up/first/file"), "far", "this link was there from the start");
    });
}
