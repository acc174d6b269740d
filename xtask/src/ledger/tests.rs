use tempfile::TempDir;

use super::*;

const STAGE: &str = "hosts";
const OWN: &[&str] = &["deploy/*.yml"];

struct Repository(TempDir);

impl Repository {
    fn new() -> Self {
        let repository = Self(TempDir::new().unwrap());
        repository.git(&["init"]);
        repository.commit(FILE, "{}");
        repository
    }

    fn git(&self, arguments: &[&str]) {
        let settings = ["-c", "user.name=a", "-c", "user.email=a@b", "-c", "commit.gpgsign=false"];
        git::ask(self.0.path(), &[&settings, arguments].concat()).unwrap();
    }

    fn write(&self, path: &str, text: &str) {
        let path = self.0.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn commit(&self, path: &str, text: &str) {
        self.write(path, text);
        self.git(&["add", "."]);
        self.git(&["commit", "-m", path]);
    }

    fn run(&self, stage: impl FnOnce() -> Tally) {
        Ledger::of(self.0.path()).record(STAGE, stage).unwrap();
    }

    fn entry(&self) -> Entry {
        Ledger::of(self.0.path()).entries().unwrap().remove(STAGE).unwrap_or_default()
    }

    fn reason(&self, own: &[&str]) -> Option<Reason> {
        Ledger::of(self.0.path()).reason(&self.entry(), own).unwrap()
    }
}

fn passes() -> Tally {
    Tally::of(STAGE, true)
}

#[test]
fn a_stage_is_due_until_it_passes_and_again_when_its_own_files_change() {
    let repository = Repository::new();
    assert_eq!(repository.reason(OWN), Some(Reason::NotPassed));
    repository.run(passes);
    repository.commit("deploy/README.md", "other");
    assert_eq!(repository.reason(OWN), None);

    repository.commit("deploy/site.yml", "own");
    assert_eq!(repository.reason(OWN), Some(Reason::OwnFile("deploy/site.yml".to_owned())));
    assert_eq!(repository.reason(&[]), None);
    repository.run(passes);
    assert_eq!(repository.reason(OWN), None);
}

#[test]
fn an_entry_has_the_time_of_the_run_that_has_passed() {
    let repository = Repository::new();
    let tally = Tally::timed(STAGE, || Ok(passes())).unwrap();
    let (_, time) = tally.times[0];
    repository.run(|| tally);
    assert_eq!(repository.entry().time, Some(time));

    repository.run(|| Tally::failure(STAGE));
    assert_eq!(repository.entry().time, None);
}

#[test]
fn added_and_removed_lines_elsewhere_make_a_stage_due() {
    let repository = Repository::new();
    repository.commit("old.rs", &"old\n".repeat(2000));
    repository.run(passes);
    repository.commit("old.rs", "");
    repository.commit("new.rs", &"new\n".repeat(2999));
    assert_eq!(repository.reason(OWN), None);
    repository.commit("last.rs", "one\n");
    assert_eq!(repository.reason(OWN), Some(Reason::OtherLines(5000)));
}

#[test]
fn only_a_whole_run_on_an_unchanged_commit_counts() {
    let repository = Repository::new();
    repository.run(passes);
    repository.run(|| Tally::failure(STAGE));
    repository.run(|| {
        repository.commit("meanwhile.rs", "");
        passes()
    });
    repository.run(|| Tally::skip(STAGE, "no root"));
    repository.write("uncommitted.rs", "");
    repository.run(passes);
    assert_eq!(repository.reason(OWN), Some(Reason::NotPassed));
    assert_eq!(repository.entry().skipped, ["hosts: no root"]);

    // The entries of earlier stages need not be committed.
    fs::remove_file(repository.0.path().join("uncommitted.rs")).unwrap();
    repository.run(passes);
    assert_eq!((repository.reason(OWN), repository.entry().skipped), (None, Vec::new()));
}

#[test]
fn a_commit_that_was_rewritten_does_not_count() {
    let repository = Repository::new();
    repository.run(passes);
    repository.git(&["commit", "--all", "--amend", "-m", "rewritten"]);
    assert_eq!(repository.reason(OWN), Some(Reason::UnknownCommit));
}
