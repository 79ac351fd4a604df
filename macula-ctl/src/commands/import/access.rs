//! The security settings of mosquitto's listeners, and their reduction to the settings that a gateway shares.
//!
//! Each listener keeps its own authentication methods. The gateway has one users file, one set of CAs, one set of
//! rules for users and one for anonymous clients. A listener loses a method if these would grant more than its own.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};

use super::authorities::Authorities;
use super::conf::Section;
use super::conversion::Conversion;
use super::directive::{Directive, LineError, StockPlugin};
use super::directives;
use crate::error::CliError;
use crate::sys::file::shell_word;

/// The clients that a listener admits, and their rights.
#[derive(Clone, Debug, Default)]
pub(super) struct Access {
    pub(super) allows_anonymous: bool,
    pub(super) passwords: Option<Passwords>,
    /// If set, every client needs a certificate.
    pub(super) issuers: Option<Issuers>,
    /// Whether a certificate signs in its common name.
    pub(super) is_named_by_certificate: bool,
    pub(super) rules: Rules,
    /// Descriptions of how the gateway differs from these settings.
    pub(super) changes: Vec<String>,
}

/// The source of a listener's passwords.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Passwords {
    File(PathBuf),
    /// The file that the Home Assistant add-on generates for its plugin.
    AddOn(PathBuf),
    /// The listener admits no client until users are added.
    Empty,
}

/// The settings that verify client certificates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Issuers {
    pub(super) authorities: Authorities,
    pub(super) crl_file: Option<PathBuf>,
}

/// The settings that decide which topics a client may use.
#[derive(Clone, Debug, Default)]
pub(super) struct Rules {
    /// If `None`, clients may use all topics.
    pub(super) acl_file: Option<PathBuf>,
    /// The value of `use_username_as_clientid`.
    pub(super) is_client_user: bool,
}

/// The settings that all listeners of the gateway share.
#[derive(Debug)]
pub(super) struct SharedAccess {
    pub(super) passwords: Option<Passwords>,
    pub(super) issuers: Option<Issuers>,
    pub(super) user_rules: Rules,
    pub(super) anonymous_rules: Rules,
}

impl Access {
    pub(super) fn take(section: &mut Section, is_anonymous_default: bool) -> Result<Self, CliError> {
        Ok(Self {
            allows_anonymous: section.take_flag("allow_anonymous")?.unwrap_or(is_anonymous_default),
            passwords: section.take_path("password_file")?.map(Passwords::File),
            rules: Rules { acl_file: section.take_path("acl_file")?, is_client_user: false },
            ..Self::default()
        })
    }

    /// Adds the file of a stock plugin. Fails if the listener already has another one of its kind.
    pub(super) fn add_plugin(
        &mut self,
        line: &Directive,
        conversion: &mut Conversion,
    ) -> Result<(), LineError> {
        let conflicts = match &line.plugin {
            Some(StockPlugin::PasswordFile(file)) => {
                self.passwords.get_or_insert_with(|| Passwords::File(file.clone())).file() != Some(file)
            }
            Some(StockPlugin::AclFile(file)) => {
                self.rules.acl_file.get_or_insert_with(|| file.clone()) != file
            }
            Some(StockPlugin::Persistence) => {
                conversion.note(line, directives::consequence("persistence"));
                false
            }
            None => false,
        };
        if conflicts {
            let problem = "gives it a second password file or ACL file";
            return Err(LineError { hint: "combine the files and import again", ..line.invalid(problem) });
        }
        Ok(())
    }

    /// Returns the methods for `gateway.listeners`, or none if the listener admits no client.
    pub(super) fn methods(&self) -> Vec<&'static str> {
        let needs_both = self.issuers.is_some() && (self.allows_anonymous || self.passwords.is_some());
        let methods = [
            (self.allows_anonymous, "anonymous"),
            (self.passwords.is_some(), "password"),
            (self.is_named_by_certificate, "certificate"),
            (needs_both, "require_certificate"),
        ];
        methods.into_iter().filter_map(|(is_accepted, method)| is_accepted.then_some(method)).collect()
    }

    fn admits_users(&self) -> bool {
        self.passwords.is_some() || self.is_named_by_certificate
    }

    fn refuse_users(&mut self) {
        self.passwords = None;
        self.is_named_by_certificate = false;
    }

    /// Describes how the shared rules restrict this listener's clients.
    fn note_narrowed_rules(&mut self, shared: &SharedAccess) {
        let users_acl = &shared.user_rules.acl_file;
        let anonymous_acl = &shared.anonymous_rules.acl_file;
        let mut changes = Vec::new();
        if self.admits_users() && self.rules.acl_file != *users_acl {
            changes.push(
                "another listener's `acl_file` applies to its users too. To allow more, add rules under \
                 `[user.NAME]` in policy.toml",
            );
        }
        if self.allows_anonymous && self.rules.acl_file != *anonymous_acl {
            changes.push(
                "another listener's `acl_file` applies to its anonymous clients too. To allow more, add rules \
                 under `[user.anonymous]` in policy.toml",
            );
        }
        if self.admits_users() && anonymous_acl.is_some() && anonymous_acl != users_acl {
            changes.push(
                "only users in its password file or ACL file get rights. For any other user, add rules under \
                 `[user.NAME]` in policy.toml",
            );
        }
        if self.allows_anonymous
            && !self.admits_users()
            && self.rules.acl_file.is_some()
            && shared.has_users()
        {
            changes.push("it has no passwords, so its clients count as anonymous whatever their user name");
        }
        let gets_user_rules = self.admits_users() || (self.allows_anonymous && anonymous_acl == users_acl);
        if gets_user_rules
            && users_acl.is_some()
            && shared.user_rules.is_client_user
            && !self.rules.is_client_user
        {
            changes.push(
                "any `%c` in the ACL file stands for the user name, because another listener has \
                 `use_username_as_clientid`. To allow more, add rules with `{client}` to policy.toml",
            );
        }
        self.changes.extend(changes.into_iter().map(String::from));
    }
}

impl Passwords {
    pub(super) fn file(&self) -> Option<&Path> {
        match self {
            Self::File(file) | Self::AddOn(file) => Some(file),
            Self::Empty => None,
        }
    }
}

impl Rules {
    /// Returns whether `other` can replace these rules without granting more.
    fn covers(&self, other: &Self) -> bool {
        self.acl_file.is_none()
            || (self.acl_file == other.acl_file && (other.is_client_user || !self.is_client_user))
    }
}

impl SharedAccess {
    /// Selects the settings that suit the most listeners, and removes the methods that conflict with them.
    pub(super) fn select(listeners: &mut [&mut Access]) -> Self {
        share_issuers(listeners);
        share_passwords(listeners);
        let user_rules = share_rules(listeners, "users", Access::admits_users, Access::refuse_users);
        let anonymous_rules = share_rules(
            listeners,
            "anonymous clients",
            |access| access.allows_anonymous,
            |access| access.allows_anonymous = false,
        );
        let open = listeners.iter().filter(|access| !access.methods().is_empty());
        let shared = Self {
            passwords: open.clone().find_map(|access| access.passwords.clone()),
            issuers: open.clone().find_map(|access| access.issuers.clone()),
            user_rules: user_rules.clone().or_else(|| anonymous_rules.clone()).unwrap_or_default(),
            anonymous_rules: anonymous_rules.or(user_rules).unwrap_or_default(),
        };
        for access in listeners {
            access.note_narrowed_rules(&shared);
        }
        shared
    }

    /// Returns whether any listener checks passwords or certificates.
    pub(super) fn has_users(&self) -> bool {
        self.passwords.is_some() || self.issuers.is_some()
    }
}

fn share_issuers(listeners: &mut [&mut Access]) {
    let all: Vec<&Issuers> = listeners.iter().filter_map(|access| access.issuers.as_ref()).collect();
    let chosen = most_accepted(&all, Issuers::eq);
    for access in listeners.iter_mut().filter(|access| access.issuers.is_some() && access.issuers != chosen) {
        access.refuse_users();
        access.allows_anonymous = false;
        let change = "its certificates are refused, because all listeners trust the same CAs. Give each \
                      listener the same `cafile` and `crlfile`, and import again";
        access.changes.push(change.into());
    }
}

fn share_passwords(listeners: &mut [&mut Access]) {
    let all = listeners.iter().filter_map(|access| access.passwords.as_ref());
    let all: Vec<&Passwords> = all.filter(|passwords| passwords.file().is_some()).collect();
    let Some(chosen) = most_accepted(&all, Passwords::eq) else { return };
    let word = |file: &Path| shell_word(&file.to_string_lossy());
    for access in listeners {
        let Some(own) = access.passwords.take_if(|own| *own != chosen) else { continue };
        if let Some((first, second)) = chosen.file().zip(own.file()) {
            access.changes.push(format!(
                "its passwords are refused, because all listeners have the same users. To accept those of both \
                 files, run `sort -u -t: -k1,1 {} {} >passwords`, name the result in each `password_file`, and \
                 import again",
                word(first),
                word(second)
            ));
        }
    }
}

/// Selects the rules for one group of `clients`. Returns `None` if no listener `admits` that group.
fn share_rules(
    listeners: &mut [&mut Access],
    clients: &str,
    admits: fn(&Access) -> bool,
    refuse: fn(&mut Access),
) -> Option<Rules> {
    let all: Vec<&Rules> =
        listeners.iter().filter(|access| admits(access)).map(|access| &access.rules).collect();
    let chosen = most_accepted(&all, Rules::covers)?;
    for access in listeners.iter_mut().filter(|access| admits(access) && !access.rules.covers(&chosen)) {
        refuse(access);
        access.changes.push(format!(
            "its {clients} are refused, because they would get the rules of another listener. Name the same \
             `acl_file` for both, and import again"
        ));
    }
    Some(chosen)
}

/// Returns the first of the settings that the most listeners accept in place of their own.
fn most_accepted<T: Clone>(all: &[&T], accepts: fn(&T, &T) -> bool) -> Option<T> {
    let support = |candidate: &T| all.iter().filter(|own| accepts(own, candidate)).count();
    all.iter().copied().min_by_key(|candidate| Reverse(support(candidate))).cloned()
}
