//! C and C++: new projects, how mistakes are named, and the client.

mod client;
mod manual;
mod releases;

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::built::{c_library, static_library};
use crate::sleepers::run;
use crate::support::{Dev, Scratch, block_on, halfmoon, post, skip, text};
use crate::waiting::until;

const MISTAKES: &str = "tests/cluster/functions/mistakes.c";
const STRICT: [&str; 4] = ["-Wall", "-Wextra", "-Wpedantic", "-Werror"];

fn in_tree(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

/// Whether these programs are here. If not, the test is skipped.
pub fn has_programs(test: &str, programs: &[&str]) -> bool {
    let is_missing = |program: &&&str| Command::new(program).arg("--version").output().is_err();
    let missing = programs.iter().find(is_missing);
    missing.inspect(|program| skip(test, &format!("no {program} here; install it"))).is_none()
}

fn succeed(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(
        output.status.success(),
        "{command:?}: {}{}",
        text(&output.stdout),
        text(&output.stderr)
    );
}

/// Compiles a source of this tree. Returns the path of the program.
pub fn compile(compiler: &str, source: &str, flags: &[&str], scratch: &Scratch) -> String {
    let (program, mut command) = (scratch.path("program"), Command::new(compiler));
    command
        .args(["-g", "-Wl,--gc-sections", "-Iffi/c/include", source])
        .args(flags)
        .arg(c_library());
    succeed(
        command.args(["-lm", "-lpthread", "-ldl", "-o"]).arg(&program).current_dir(in_tree("")),
    );
    program.to_str().unwrap().to_owned()
}

/// Calls a function. Returns the id of the call, and its answer.
fn call(dev: &Dev, function: &str, input: &str) -> (String, String) {
    let path = format!("/v1/functions/{function}/invoke");
    let reply = block_on(post(dev.engines[0], &path, &[], input)).unwrap();
    (reply.header("halfmoon-instance").unwrap().to_owned(), text(&reply.body))
}

fn until_lines_have(dev: &Dev, id: &str, wanted: &str) {
    block_on(until(wanted, async || run(dev, &["logs", id]).contains(wanted)));
}

/// Calls a function of [`MISTAKES`]. Its error and its lines must have the place. Returns the id.
fn assert_named(dev: &Dev, function: &str, in_error: &str, in_lines: &str) -> String {
    let source = fs::read_to_string(in_tree(MISTAKES)).unwrap();
    let line = source.lines().position(|line| line.contains(&format!("/* {function} */"))).unwrap();
    let place = format!("mistakes.c:{}", line + 1);

    let (id, error) = call(dev, function, "input");
    assert!(error.contains(in_error) && error.contains(&place), "{function}, {place}: {error}");
    until_lines_have(dev, &id, &place);
    until_lines_have(dev, &id, in_lines);
    id
}

#[test]
fn a_crash_has_its_signal_and_its_place_and_what_is_printed_has_its_call() {
    let scratch = Scratch::new();
    let dev = Dev::start_with(&scratch.path("data"), &["--engines", "1"]);
    dev.deploy(&compile("cc", MISTAKES, &["-w", "-fstack-protector-strong"], &scratch));

    // The first words of a worker, directly after other calls and without a line break.
    let calls = ["", "", "", "", "one", "two", ""].map(|words| call(&dev, "speak", words).0);
    until_lines_have(&dev, &calls[4], "said one\n");
    until_lines_have(&dev, &calls[5], "said two\n");

    let id = assert_named(&dev, "null", "SIGSEGV", "an invalid access to memory, at 0x0");
    until_lines_have(&dev, &id, "last words");
    for (function, signal, in_lines) in [
        ("callback", "SIGSEGV", "#0 in callback"),
        ("asserts", "SIGABRT", "len > 1000"),
        ("recurses", "SIGSEGV", "a stack overflow"),
        ("heap", "SIGABRT", "malloc"),
        ("pointer", "SIGSEGV", "in hm_transaction"),
        ("wild", "SIGSEGV", "an invalid access to memory"),
        ("overruns", "SIGABRT", "stack smashing"),
        ("in_thread", "SIGABRT", "double free"),
    ] {
        assert_named(&dev, function, signal, in_lines);
    }
    assert_eq!(call(&dev, "broken_pipe", "").1, "EPIPE");

    dev.deploy(&compile("cc", MISTAKES, &["-w", "-static"], &scratch));
    assert_named(&dev, "in_thread", "SIGABRT", "double free");
}

#[test]
fn address_sanitizer_sees_state_buffers_that_are_freed_or_overrun() {
    if !has_programs("AddressSanitizer", &["gcc", "clang", "llvm-symbolizer"]) {
        return;
    }
    let scratch = Scratch::new();
    let dev = Dev::start_with(&scratch.path("data"), &["--engines", "1"]);
    for (compiler, flag) in [("gcc", "-w"), ("gcc", "-static-libasan"), ("clang", "-w")] {
        dev.deploy(&compile(compiler, MISTAKES, &["-w", "-fsanitize=address", flag], &scratch));
        assert_eq!(call(&dev, "fill", "").1, "b");
        assert_named(&dev, "freed", "heap-use-after-free", "freed by thread");
        for function in ["past_value", "past_input", "past_draft"] {
            assert_named(&dev, function, "heap-buffer-overflow", "allocated by thread");
        }
    }
}

#[test]
fn what_a_temporary_gives_out_stays_valid_and_an_exception_has_its_place() {
    if !has_programs("temporaries of C++", &["c++"]) {
        return;
    }
    let scratch = Scratch::new();
    let flags = [&STRICT[..], &["-std=c++17"]].concat();
    let program = compile("c++", "tests/cluster/functions/temporaries.cpp", &flags, &scratch);
    let dev = Dev::start_with(&scratch.path("data"), &["--engines", "1"]);
    dev.deploy(&program);

    assert_eq!(call(&dev, "fill", "").1, "");
    // The first reads land in the arena, and later ones are views.
    for _ in 0..3 {
        assert_eq!(call(&dev, "hold", "").1, "1 2 3 1 2 7 8 9");
    }
    assert_eq!(call(&dev, "many", "").1, "60");
    let error = call(&dev, "many", "late").1;
    assert!(error.contains("SIGSEGV") && error.contains("in many"), "{error}");

    let (id, error) = call(&dev, "throws", "");
    assert!(error.contains("an exception: vector") && error.contains("in price_of"), "{error}");
    until_lines_have(&dev, &id, "temporaries.cpp:");

    // Only the first call runs on the main thread.
    assert_eq!(call(&dev, "deep", "1").1, "deep");
}

#[test]
fn the_header_for_cpp_passes_its_test_with_both_compilers_and_refuses_mistakes() {
    if !has_programs("the header for C++", &["g++", "clang++"]) {
        return;
    }
    let scratch = Scratch::new();
    for compiler in ["g++", "clang++"] {
        let flags = [
            &STRICT[..],
            &["-std=c++17", "-fsanitize=address,undefined", "-fno-sanitize-recover=all"],
        ];
        succeed(&mut Command::new(compile(
            compiler,
            "ffi/c/tests/wrapper.cpp",
            &flags.concat(),
            &scratch,
        )));

        for (statement, why) in [
            ("(void)ctx.write(\"t\", \"k\", \"v\")", ""),
            ("ctx.write(\"t\", \"k\", \"v\")", "nodiscard"),
            ("ctx.read(\"t\", \"k\")", "nodiscard"),
            ("(*ctx.read(\"t\", \"k\")).text()", "deleted"),
            ("ctx.draft<int>(1)->data()", "deprecated"),
            ("(*ctx.draft<int>(1))[0] = 1", "deprecated"),
            ("halfmoon::Span<int> all = *ctx.draft<int>(1); (void)all", "deprecated"),
            ("ctx.read(\"t\", \"k\")->handle()", "deprecated"),
            ("ctx.uuid()->c_str()", "deprecated"),
            (
                "halfmoon::App &app = halfmoon::App().table(\"t\"); (void)app, (void)ctx",
                "lvalue reference",
            ),
            ("halfmoon::Bytes::of(std::string())", "only plain structs"),
        ] {
            let source = scratch.path("mistake.cpp");
            let code =
                format!("#include <halfmoon.hpp>\nvoid f(halfmoon::Ctx &ctx) {{ {statement}; }}\n");
            fs::write(&source, code).unwrap();
            let mut command = Command::new(compiler);
            command.args(STRICT).args(["-std=c++17", "-fsyntax-only", "-fno-exceptions", "-I"]);
            let output = command.arg(in_tree("ffi/c/include")).arg(source).output().unwrap();
            let errors = text(&output.stderr);
            assert!(
                output.status.success() == why.is_empty() && errors.contains(why),
                "{statement}: {errors}"
            );
        }
    }
}

/// Makes a project with `halfmoon new`, builds it without a warning, and runs its test.
fn make_project(project: &Path, language: &str, variables: &[(&str, &str)], options: &[&str]) {
    assert!(halfmoon(&["new", language, project.to_str().unwrap()]).status.success());
    // So cargo takes the packages that it has already.
    fs::copy(in_tree("Cargo.lock"), project.join("halfmoon-sdk/ffi/c/Cargo.lock")).unwrap();
    let run = |program: &str, arguments: &[&str]| {
        let mut command = Command::new(program);
        command
            .envs([("CFLAGS", "-Werror"), ("CXXFLAGS", "-Werror")])
            .envs(variables.iter().copied());
        succeed(command.args(arguments).current_dir(project));
    };
    run("cmake", &[&["-B", "build"], options].concat());
    run("cmake", &["--build", "build"]);
    run("ctest", &["--test-dir", "build", "--output-on-failure", "--no-tests=error"]);
}

/// Lays out the files of `halfmoon-dev` below a prefix.
fn install(prefix: &Path) {
    for folder in ["include", "lib/cmake/Halfmoon", "lib/pkgconfig"] {
        fs::create_dir_all(prefix.join(folder)).unwrap();
    }
    for (package, headers) in [("halfmoon-c", "ffi/c"), ("halfmoon-c-client", "ffi/client")] {
        let link = |file: &Path, to| symlink(file, prefix.join(to).join(file.file_name().unwrap()));
        link(&static_library(package), "lib").unwrap();
        for header in fs::read_dir(in_tree(headers).join("include")).unwrap() {
            link(&header.unwrap().path(), "include").unwrap();
        }
    }
    for (folder, name) in [
        ("lib/cmake/Halfmoon", "HalfmoonConfig.cmake"),
        ("lib/cmake/Halfmoon", "HalfmoonConfigVersion.cmake"),
        ("lib/pkgconfig", "halfmoon.pc"),
        ("lib/pkgconfig", "halfmoon-client.pc"),
    ] {
        let file = fs::read_to_string(in_tree("deploy/package").join(name)).unwrap();
        let file = file.replace("@VERSION@", env!("CARGO_PKG_VERSION"));
        fs::write(prefix.join(folder).join(name), file).unwrap();
    }
}

#[test]
fn new_projects_build_with_the_installed_library_and_dev_deploys_each_change() {
    if !has_programs("projects in C and C++", &["cmake", "make", "g++", "clang++"]) {
        return;
    }
    let scratch = Scratch::new();
    install(&scratch.path("usr"));
    let prefix = format!("-DCMAKE_PREFIX_PATH={}", scratch.path("usr").display());
    for (c, cpp) in [("gcc", "g++"), ("clang", "clang++")] {
        for language in ["--c", "--cpp"] {
            let project = scratch.path(&format!("my projects/{c}{language}"));
            make_project(&project, language, &[("CC", c), ("CXX", cpp)], &[&prefix]);
            assert!(!project.join("build/halfmoon-sdk").exists(), "cargo has run");
        }
    }

    // The library's own `sqrt` sets no `errno`.
    let project = scratch.path("my projects/gcc--c");
    let test = "#include <errno.h>\n#include <math.h>\nvolatile double x = -1;\n\
                int main(void) { x = sqrt(x); return errno != EDOM; }\n";
    fs::write(project.join("test.c"), test).unwrap();
    succeed(
        Command::new("cmake")
            .args(["--build", "build", "--target", "gcc--c_test"])
            .current_dir(&project),
    );
    succeed(&mut Command::new(project.join("build/gcc--c_test")));

    let project = scratch.path("my projects/gcc--cpp");
    fs::write(project.join("pyproject.toml"), "[tool.ruff]\n").unwrap();
    let dev =
        Dev::start_with(&scratch.path("data"), &["--engines", "1", project.to_str().unwrap()]);
    let until_count_is = |wanted: &str| {
        let mut pages = 0..;
        block_on(until(wanted, async || {
            let page = format!("{wanted} {}", pages.next().unwrap());
            let reply = post(dev.engines[0], "/v1/functions/count/invoke", &[], &page).await;
            text(&reply.unwrap().body) == wanted
        }));
    };
    until_count_is("1");

    let source = fs::read_to_string(project.join("app.cpp")).unwrap();
    fs::write(
        project.join("app.cpp"),
        source.replace("visits = 1;", "visits =\n#include \"first.h\"\n;"),
    )
    .unwrap();
    dev.until_logged("is not deployed");
    until_count_is("1");
    fs::write(project.join("first.h"), "70").unwrap();
    until_count_is("70");

    let outside = scratch.path("my projects/first.tpp");
    fs::write(&outside, "80").unwrap();
    fs::write(project.join("first.h"), "#include \"../first.tpp\"").unwrap();
    until_count_is("80");
    fs::write(&outside, "90").unwrap();
    until_count_is("90");
}

#[test]
fn a_new_project_builds_the_library_with_cargo_even_inside_a_workspace() {
    if !has_programs("a project in C", &["cmake", "make"]) {
        return;
    }
    let scratch = Scratch::new();
    fs::write(scratch.path("Cargo.toml"), "[workspace]\n").unwrap();
    // Optimizations would take minutes beside other tests.
    let variables = [("CARGO_NET_OFFLINE", "true"), ("CARGO_PROFILE_RELEASE_OPT_LEVEL", "0")];
    make_project(
        &scratch.path("shop"),
        "--c",
        &variables,
        &["-DCMAKE_DISABLE_FIND_PACKAGE_Halfmoon=ON"],
    );
}
