//! Tells reports the profile of the build. Cargo names it only as a folder: `PROFILE/build/PACKAGE/HASH/out`.

fn main() {
    let out = std::path::PathBuf::from(std::env::var_os("OUT_DIR").unwrap_or_default());
    let build = out.ancestors().find(|folder| folder.ends_with("build"));
    let profile = build.and_then(|build| build.parent()?.file_name()?.to_str());
    println!("cargo::rustc-env=BUILD_PROFILE={}", profile.unwrap_or("unknown"));
    println!("cargo::rerun-if-changed=build.rs");
}
