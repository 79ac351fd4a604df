//! The web console's files, embedded in the program.
//!
//! `/` is the document. What it loads is below `/web/{hash}/`, where the hash is that of all files together: browsers keep them for ever, and
//! another release has other addresses. All addresses are relative, so that a reverse proxy may serve the console below any path.
//!
//! `build.rs` joins all modules to one script, as a request for each takes longer than to run them.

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

/// A file's name below `web`, and its content.
type File = (&'static str, &'static [u8]);

include!(concat!(env!("OUT_DIR"), "/files.rs"));

/// Names a folder whose files are served in place of the embedded ones, so that changes show without compiling. Browsers get each module by
/// itself then. Debug builds only.
const FOLDER: &str = "MACULA_CONSOLE_WEB";

/// Browsers run our files alone, send data to this node alone, and let no script write markup: what users publish stays text.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; \
     base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

/// The document.
pub(crate) async fn index(_: Request, _: IgnoredQuery) -> Result<Response, Failure> {
    let document = read("index.html").ok_or_else(missing)?;
    let document = String::from_utf8_lossy(&document).replace("\"web/", &format!("\"web/{}/", hash()));
    Ok(answer("index.html", document.into_bytes().into(), "no-cache"))
}

/// What the document loads.
pub(crate) async fn file(mut request: Request, _: IgnoredQuery) -> Result<Response, Failure> {
    let (asked, name): (String, String) = request.path().await?;
    let content = read(&name).ok_or_else(missing)?;
    // A page of another release gets this one's files, but must not keep them under its address.
    let keep =
        if asked == HASH && hash() == HASH { "public, max-age=31536000, immutable" } else { "no-store" };
    Ok(answer(&name, content, keep))
}

fn missing() -> Failure {
    Failure::not_found("the console has no such file")
}

/// What changes when any of the files does.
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
    fn what_the_document_loads_is_embedded() {
        let document = String::from_utf8(read("index.html").unwrap().into_owned()).unwrap();
        let loaded: Vec<_> =
            document.split("\"web/").skip(1).filter_map(|rest| rest.split('"').next()).collect();
        assert!(loaded.contains(&"app.js"), "{loaded:?}");
        for name in loaded {
            assert!(read(name).is_some(), "{name}");
        }
    }

    #[test]
    fn no_module_is_loaded_by_itself() {
        let script = String::from_utf8(read("app.js").unwrap().into_owned()).unwrap();
        let loads = script.lines().find(|line| line.starts_with("import ") || line.starts_with("export "));
        assert_eq!(loads, None);
    }
}
