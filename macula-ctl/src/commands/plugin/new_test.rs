use super::*;

#[test]
fn projects_use_the_plugin_name() {
    for language in [Language::Rust, Language::AssemblyScript] {
        let directory = tempfile::tempdir().unwrap();
        for file in create("my-filter", language, directory.path()).unwrap() {
            let text = fs::read_to_string(&file).unwrap();
            for leftover in ["{{name}}", "{{crate}}", "celsius.wasm", "../../sdk"] {
                assert!(!text.contains(leftover), "{} contains {leftover}", file.display());
            }
        }
        let readme = fs::read_to_string(directory.path().join("README.md")).unwrap();
        assert!(readme.contains("plugin add my-filter my-filter.wasm"), "{readme}");
    }
}

#[test]
fn nothing_is_written_if_a_file_exists() {
    let directory = tempfile::tempdir().unwrap();
    let readme = directory.path().join("README.md");
    fs::write(&readme, "mine").unwrap();
    let error = create("celsius", Language::Rust, directory.path()).unwrap_err();
    assert!(error.to_string().ends_with("README.md already exists"), "{error}");
    assert_eq!(fs::read_to_string(readme).unwrap(), "mine");
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
}

#[test]
fn names_are_validated() {
    for name in ["a", "a-1_b", &"a".repeat(48)] {
        assert!(check_plugin_name(name).is_ok(), "{name}");
    }
    for name in ["", "1a", "-a", "Celsius", "a.b", "../a", "ä", &"a".repeat(49)] {
        assert!(check_plugin_name(name).is_err(), "{name}");
    }
}
