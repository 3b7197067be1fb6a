//! Compile errors. The generated code is tested in `outbox-core`.

#[track_caller]
fn rejects(source: &str, message: &str) {
    let source = source.replace("NAMES", r#"#[event(aggregate_type = "a", event_type = "b")]"#);
    assert_eq!(crate::expand::event(&syn::parse_str(&source).unwrap()).unwrap_err().to_string(), message);
}

#[test]
fn missing_attributes_show_what_to_add() {
    rejects("struct A;", r#"`A` needs `#[event(aggregate_type = "...")]`"#);
    rejects(r#"#[event(aggregate_type = "a")] enum A { B }"#, r#"`B` needs `#[event(event_type = "...")]`"#);
    rejects("NAMES enum A { B(#[event(aggregate_id)] u8), C }", "`C` needs a field marked `#[event(aggregate_id)]`");
}

#[test]
fn unknown_misplaced_and_duplicate_attributes_are_rejected() {
    rejects(r#"#[event(type = "a")] struct A;"#, "expected `aggregate_type`, `event_type`, `transparent` or `crate`");
    rejects("struct A(#[event(id)] u8);", "expected `aggregate_id`, `event_id` or `headers` on a field");
    rejects(r#"#[event(aggregate_id = "id")] struct A;"#, "put `#[event(aggregate_id)]` on a field");
    rejects("struct A(#[event(aggregate_id = true)] u8);", "`aggregate_id` takes no value");
    rejects("enum A { #[event(crate = b)] B }", "`crate` belongs on the enum, not on a variant");
    rejects("NAMES NAMES struct A;", "duplicate `aggregate_type`");
    rejects("struct A(#[event(aggregate_id)] u8, #[event(aggregate_id)] u8);", "duplicate `aggregate_id`");
}

#[test]
fn derive_rejects_an_event_type_that_is_blank_too_long_or_contains_nul() {
    let named = |name: &str| format!("#[event(event_type = {name:?})] struct A;");
    rejects(&named(" "), "`event_type` must not be empty or only white space");
    rejects(&named(&"ż".repeat(128)), "`event_type` must be at most 255 bytes, got 256");
    rejects(&named("a\0"), "`event_type` must not contain the character U+0000");
    rejects("#[event(event_type = 1)] struct A;", "expected string literal");
}

#[test]
fn derive_rejects_unions_empty_enums_and_misuse_of_transparent() {
    rejects("union A { a: u8 }", "`Event` requires a struct or a non-empty enum");
    rejects("enum A {}", "`Event` requires a struct or a non-empty enum");
    rejects("#[event(transparent)] struct A(B, C);", "`A` is `transparent` and must have exactly one field");
    let ignored = "`A` is `transparent`, so its other `event` attributes would be ignored";
    rejects("NAMES #[event(transparent)] struct A(B);", ignored);
    rejects("#[event(transparent)] enum E { NAMES A(B) }", ignored);
    rejects("#[event(transparent)] struct A(#[event(headers)] B);", ignored);
}
