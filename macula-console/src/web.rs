//! Serves the web console's embedded files.
//!
//! `/` is the page, and its assets are under `/web/{hash}/`. The hash covers all files, so browsers can cache
//! them indefinitely. All URLs are relative, so a reverse proxy can serve the console under any path.
//!
//! `build.rs` bundles the JavaScript modules into one script.

use std::borrow::Cow;
use std::env;
use std::fs;
use std::path::{Component, Path, PathBuf};

use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use axum::response::{IntoResponse as _, Response};

use crate::failure::Failure;
use crate::input::IgnoredQuery;
use crate::request::Request;

/// A file's path relative to `web`, and its content.
type File = (&'static str, &'static [u8]);

include!(concat!(env!("OUT_DIR"), "/files.rs"));

/// Environment variable with a directory to serve instead of the embedded files, so that edits show without
/// recompiling. Modules are then served unbundled. Debug builds only.
const FOLDER: &str = "MACULA_CONSOLE_WEB";

/// Allows scripts and connections only from this origin, and forbids scripts to write markup, so that
/// published content cannot inject HTML.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; \
     base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

/// Serves the page.
pub(crate) async fn index(_: Request, _: IgnoredQuery) -> Result<Response, Failure> {
    let document = read("index.html").ok_or_else(missing)?;
    let document = String::from_utf8_lossy(&document).replace("\"web/", &format!("\"web/{}/", hash()));
    Ok(answer("index.html", document.into_bytes().into(), "no-cache"))
}

/// Serves an asset.
pub(crate) async fn file(mut request: Request, _: IgnoredQuery) -> Result<Response, Failure> {
    let (requested_hash, name): (String, String) = request.path().await?;
    let content = read(&name).ok_or_else(missing)?;
    // A page from another release gets the current files, which must not be cached under its hash.
    let keep = if requested_hash == HASH && hash() == HASH {
        "public, max-age=31536000, immutable"
    } else {
        "no-store"
    };
    Ok(answer(&name, content, keep))
}

fn missing() -> Failure {
    Failure::not_found("the console has no such file")
}

/// Returns the hash that identifies this version of the files.
pub(crate) fn hash() -> &'static str {
    if folder().is_some() { "folder" } else { HASH }
}

fn folder() -> Option<PathBuf> {
    env::var_os(FOLDER).filter(|_| cfg!(debug_assertions)).map(PathBuf::from)
}

fn read(name: &str) -> Option<Cow<'static, [u8]>> {
    let Some(folder) = folder() else {
        return FILES.iter().find(|(known, _)| *known == name).map(|(_, content)| Cow::Borrowed(*content));
    };
    let is_below = Path::new(name).components().all(|part| matches!(part, Component::Normal(_)));
    is_below.then(|| fs::read(folder.join(name)).ok()).flatten().map(Cow::Owned)
}

fn answer(name: &str, content: Cow<'static, [u8]>, keep: &'static str) -> Response {
    let kind = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "application/octet-stream",
    };
    let headers = [
        (CONTENT_TYPE, kind),
        (CACHE_CONTROL, keep),
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "no-referrer"),
    ];
    (headers, content).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_assets_are_embedded() {
        let document = String::from_utf8(read("index.html").unwrap().into_owned()).unwrap();
        let loaded: Vec<_> =
            document.split("\"web/").skip(1).filter_map(|rest| rest.split('"').next()).collect();
        assert!(loaded.contains(&"app.js"), "{loaded:?}");
        for name in loaded {
            assert!(read(name).is_some(), "{name}");
        }
    }

    #[test]
    fn bundle_has_no_imports_or_exports() {
        let script = String::from_utf8(read("app.js").unwrap().into_owned()).unwrap();
        let loads = script.lines().find(|line| line.starts_with("import ") || line.starts_with("export "));
        assert_eq!(loads, None);
    }
}
