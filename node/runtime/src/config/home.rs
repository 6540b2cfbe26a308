//! `~` at the start of a path. A shell expands it only in some places, and never in a file or after `--flag=`.

use std::path::{Path, PathBuf};

/// Replaces a leading `~` with `home`, and refuses the other forms that only a shell can expand: `~user` and `$VARIABLE`.
///
/// A path that exists exactly as it is written stays as it is. So a data directory that was created under the literal name still opens.
pub fn expand_home(path: &Path, home: Option<&Path>) -> Result<PathBuf, String> {
    let first = path.as_os_str().as_encoded_bytes().first();
    if !matches!(first, Some(b'~' | b'$')) || path.symlink_metadata().is_ok() {
        return Ok(path.to_path_buf());
    }
    let invalid = |why: &str| {
        let path = path.display();
        format!("'{path}': {why}; write the full path, or ./{path} if you mean this very name")
    };
    let Ok(rest) = path.strip_prefix("~") else {
        return Err(invalid("only ~/ is expanded, not ~user or $VARIABLE"));
    };
    match home.filter(|home| home.is_absolute()) {
        Some(home) => Ok(home.join(rest)),
        None => Err(invalid("~ cannot be expanded, because HOME is not set")),
    }
}

#[cfg(test)]
mod tests {
    use super::super::{ClientConfig, FlagValue, Layers, NodeConfig, load};
    use super::*;

    #[test]
    fn only_a_leading_tilde_is_expanded() {
        let expand = |path: &str| expand_home(Path::new(path), Some(Path::new("/home/a")));
        assert_eq!(expand("~/data"), Ok("/home/a/data".into()));
        assert_eq!(expand("~"), Ok("/home/a".into()));
        for same in ["", "./~/data", "a/~/b", "/~", "data~"] {
            assert_eq!(expand(same), Ok(same.into()));
        }
        for wrong in ["~bob/data", "$HOME/data", "${HOME}/data"] {
            assert!(expand(wrong).unwrap_err().contains("full path"), "{wrong}");
        }
        let why = expand_home(Path::new("~/data"), None).unwrap_err();
        assert!(why.contains("HOME is not set"), "{why}");
    }

    #[test]
    fn path_settings_of_every_layer_are_expanded_and_no_others() {
        let home = tempfile::tempdir().unwrap();
        let text = "data_dir = '~/data'\nname = '~/name'";
        std::fs::write(home.path().join("node.toml"), text).unwrap();
        let variables = [
            ("HOME", home.path().to_str().unwrap()),
            ("UNDERSTUDY_TLS_CERT", "~/n.crt"),
            ("UNDERSTUDY_TOKEN_FILE", "~bob/token"),
        ];
        let mut layers = Layers {
            file: Some("~/node.toml".into()),
            environment: variables.map(|(k, v)| (k.into(), v.into())).into(),
            flags: vec![FlagValue {
                key: "audit.file".into(),
                text: "~/audit".into(),
                flag: "--audit-file".into(),
            }],
        };
        let node = load::<NodeConfig>(&layers).unwrap().config;
        let expected = ["data", "n.crt", "audit"].map(|name| home.path().join(name));
        assert_eq!([node.data_dir, node.tls.cert, node.audit.file], expected);
        assert_eq!(node.name, "~/name");
        (layers.file, layers.flags) = (None, Vec::new());
        let problems = load::<ClientConfig>(&layers).unwrap_err();
        assert_eq!(problems[0].key, "token_file");
    }
}
