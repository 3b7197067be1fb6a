//! The database roles of an outbox. Roles are cluster-wide, so their names include the schema name, and the script that
//! grants their privileges refuses roles that another database uses.
//!
//! The script transfers the tables to the migrator's role. A long transaction can make it pause producers for 2 s and
//! ask for another run.

use std::borrow::Cow;

use crate::db::schema::{SchemaName, filled, text_literal};

/// The maximum length of a PostgreSQL identifier.
const MAX_BYTES: usize = 63;

/// A database role created by `migrate roles`. Each outbox schema has its own set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Writes events.
    Producer,
    /// Publishes events.
    Relay,
    /// Reads all tables and manages failed events.
    Operator,
    /// Reads all tables.
    Reader,
    /// Owns the tables, and so may run migrations.
    Migrator,
}

impl Role {
    const ALL: [Self; 5] = [Self::Producer, Self::Relay, Self::Operator, Self::Reader, Self::Migrator];

    /// The role's name in this schema as an identifier in SQL, such as `outbox_producer`, or `"My-Schema_producer"`.
    ///
    /// A schema name longer than 54 bytes is shortened to 37 bytes plus a hash.
    #[must_use]
    pub fn of(self, schema: &SchemaName) -> String {
        RoleNames::default().of(self, schema)
    }

    /// Describes the role in a message. Its name may have a prefix, and then the plain name is another database's role.
    #[doc(hidden)]
    #[must_use]
    pub fn hint(self, schema: &SchemaName) -> String {
        format!("the {} role that `\\dn+ {}` lists in psql", self.suffix(), schema.quoted())
    }

    const fn suffix(self) -> &'static str {
        match self {
            Self::Producer => "producer",
            Self::Relay => "relay",
            Self::Operator => "operator",
            Self::Reader => "reader",
            Self::Migrator => "migrator",
        }
    }
}

/// Names the roles of one database's outboxes, and renders their scripts. By default, names start with the schema name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RoleNames {
    prefix: Option<String>,
}

impl RoleNames {
    /// Puts `prefix` before each name, as in `shop_outbox_producer`. Use it if another database on the server has an
    /// outbox with the same schema name.
    pub fn with_prefix(prefix: impl Into<String>) -> Self {
        Self { prefix: Some(prefix.into()) }
    }

    /// Like [`Role::of`].
    #[must_use]
    pub fn of(&self, role: Role, schema: &SchemaName) -> String {
        let name = format!("{}_{}", self.stem(schema), role.suffix());
        let is_plain = name.starts_with(|c: char| c.is_ascii_lowercase())
            && name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_');
        if is_plain { name } else { quoted(&name) }
    }

    /// Like [`migrate::roles_sql`](crate::migrate::roles_sql).
    #[must_use]
    pub fn sql(&self, schema: &SchemaName) -> String {
        let mut names = vec![
            ("{roles}".to_owned(), quoted(&self.stem(schema))),
            ("{prefix}".to_owned(), text_literal(self.prefix.as_deref().unwrap_or_default())),
        ];
        for role in Role::ALL {
            let placeholder = format!("{{{}}}", role.suffix());
            names.push((placeholder, self.of(role, schema)));
        }

        let replacements: Vec<_> = names.iter().map(|(placeholder, name)| (placeholder, name.as_str())).collect();
        filled(&schema.sql(include_str!("sql/roles.sql")), &replacements).trim_start().to_owned()
    }

    /// Returns the SQL that gives each role of `outbox` the same role of `part`, which the same process serves.
    /// Producers are left out, because they write only to `outbox`.
    #[doc(hidden)]
    #[must_use]
    pub fn grants_sql(&self, part: &SchemaName, outbox: &SchemaName) -> String {
        let mut script = String::new();
        for role in [Role::Relay, Role::Operator, Role::Reader, Role::Migrator] {
            // tidy: this text is printed, not executed
            script += &format!("GRANT {} TO {};\n", self.of(role, part), self.of(role, outbox));
        }
        script
    }

    /// Returns what the names of a schema's roles have in common.
    fn stem(&self, schema: &SchemaName) -> String {
        match &self.prefix {
            Some(prefix) => shortened(&format!("{prefix}_{}", schema.as_str())).into_owned(),
            None => shortened(schema.as_str()).into_owned(),
        }
    }
}

/// Makes a schema name fit into a role's name. A long schema name is shortened with a hash, because PostgreSQL's
/// silent truncation would give the same roles to schemas with a common prefix.
fn shortened(schema: &str) -> Cow<'_, str> {
    if schema == "pg" {
        // PostgreSQL reserves role names that start with `pg_`.
        return Cow::Borrowed("outbox_pg");
    }

    let room = MAX_BYTES - "_producer".len();
    if schema.len() <= room {
        return Cow::Borrowed(schema);
    }

    let kept = schema.floor_char_boundary(room - "_0123456789abcdef".len());
    Cow::Owned(format!("{}_{:016x}", &schema[..kept], fnv1a(schema)))
}

/// The 64-bit FNV-1a hash. It is part of existing role names, so it must never change.
fn fnv1a(text: &str) -> u64 {
    const OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0100_0000_01b3;

    text.bytes().fold(OFFSET_BASIS, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(PRIME))
}

fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn role_names_are_unique_per_schema_and_fit_the_identifier_limit() {
        let check = |schema: &str, role: Role, name: &str| {
            assert_eq!(role.of(&SchemaName::new(schema).unwrap()), name);
        };
        check("outbox", Role::Producer, "outbox_producer");
        check("billing2", Role::Migrator, "billing2_migrator");
        check("My \"box\"", Role::Relay, "\"My \"\"box\"\"_relay\"");
        check("2nd", Role::Reader, "\"2nd_reader\"");
        check("pg", Role::Reader, "outbox_pg_reader");
        check(&"x".repeat(54), Role::Operator, &format!("{}_operator", "x".repeat(54)));
        check(&"x".repeat(55), Role::Operator, &format!("{}_2003c3128635871f_operator", "x".repeat(37)));

        let long = |last: &str| SchemaName::new(format!("{}{last}", "ż".repeat(30))).unwrap();
        let names = ["a", "b"].map(|last| Role::Producer.of(&long(last)));
        assert!(names[0] != names[1] && names.iter().all(|name| name.len() - "\"\"".len() <= MAX_BYTES), "{names:?}");
    }
}
