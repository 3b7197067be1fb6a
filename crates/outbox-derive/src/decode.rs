//! Generates the `Decode` implementation.

use proc_macro2::TokenStream;
use quote::quote;
use syn::{DeriveInput, Path, WherePredicate, parse_quote};

use crate::input::{self, Case, Declared, Field, Input, Kind};

pub(crate) fn implement(item: &DeriveInput, input: &Input) -> TokenStream {
    let name = &item.ident;
    let core = &input.core;

    let mut generics = item.generics.clone();
    for case in &input.cases {
        generics.make_where_clause().predicates.push(bound(case, core));
    }
    let (impl_generics, type_generics, where_clause) = generics.split_for_impl();

    let type_names = type_names_method(input);
    let decode = decode_method(item, input);
    let decode_event = decode_event_method(input);
    quote! {
        #[automatically_derived]
        impl #impl_generics #core::Decode for #name #type_generics #where_clause {
            #type_names
            #decode
            #decode_event
        }
    }
}

/// Returns the trait bound that one struct or enum variant needs. It is higher-ranked, so a type that cannot be
/// deserialized simply does not implement the trait instead of failing to compile.
fn bound(case: &Case, core: &Path) -> WherePredicate {
    match &case.kind {
        Kind::Transparent(Field { ty, .. }) => parse_quote!(for<'__any> #ty: #core::Decode),
        Kind::Declared(_) => parse_quote!(for<'__de> Self: #core::unstable::Deserialize<'__de>),
    }
}

/// Generates `type_names`, which lists the names of all cases.
fn type_names_method(input: &Input) -> TokenStream {
    let core = &input.core;
    let names = input.cases.iter().map(|case| match &case.kind {
        Kind::Transparent(Field { ty, .. }) => quote!(<#ty as #core::Decode>::type_names()),
        Kind::Declared(Declared { aggregate_type, event_type, .. }) => {
            quote!(::std::vec![(#aggregate_type, #event_type)])
        }
    });

    quote! {
        fn type_names() -> ::std::vec::Vec<#core::TypeNames> {
            [#(#names),*].concat()
        }
    }
}

/// Generates `decode`, which decodes the payload as the first case that has the given names.
fn decode_method(item: &DeriveInput, input: &Input) -> TokenStream {
    let core = &input.core;
    let attempts = input.cases.iter().enumerate().map(|(position, case)| match &case.kind {
        Kind::Transparent(field) => forward_to_field(&case.path, field, quote!(decode(__names, __payload)), core),
        Kind::Declared(declared) => decode_declared(declared, input::variant_index(item, position), input),
    });

    quote! {
        fn decode(__names: #core::TypeNames, __payload: &[u8]) -> ::std::result::Result<Self, #core::wire::Unreadable> {
            #(#attempts)*
            ::std::result::Result::Err(#core::wire::Unreadable::new("the event type", "is not one of this type's"))
        }
    }
}

/// Generates `decode_event`, which also fills the fields that come from the message rather than from its payload.
fn decode_event_method(input: &Input) -> TokenStream {
    let core = &input.core;

    let mut forwards = Vec::new();
    let mut fill_arms = Vec::new();
    for Case { path, kind } in &input.cases {
        match kind {
            Kind::Transparent(field) => {
                forwards.push(forward_to_field(path, field, quote!(decode_event(__names, __event)), core));
                fill_arms.push(quote!(#path { .. } => {}));
            }
            Kind::Declared(declared) => fill_arms.push(fill_arm(path, declared, core)),
        }
    }

    let output = quote!(::std::result::Result<Self, #core::wire::Unreadable>);
    quote! {
        fn decode_event(__names: #core::TypeNames, __event: &#core::Envelope) -> #output {
            #(#forwards)*
            let mut __decoded = <Self as #core::Decode>::decode(__names, __event.payload.data())?;
            match &mut __decoded { #(#fill_arms)* }
            ::std::result::Result::Ok(__decoded)
        }
    }
}

/// Generates a statement for a transparent case. If the field's type has the given names, it returns the result of
/// `call` on that type.
fn forward_to_field(path: &Path, field: &Field, call: TokenStream, core: &Path) -> TokenStream {
    let Field { member, ty, .. } = field;

    quote! {
        if <#ty as #core::Decode>::type_names().contains(&__names) {
            return <#ty as #core::Decode>::#call.map(|__field| #path { #member: __field });
        }
    }
}

/// Generates a statement for a declared case. If the case has the given names, it returns the decoded JSON.
fn decode_declared(declared: &Declared, variant_index: Option<u32>, input: &Input) -> TokenStream {
    let Declared { aggregate_type, event_type, .. } = declared;
    let core = &input.core;
    let names_of = names_of_closure(input);
    let variant = match variant_index {
        Some(index) => quote!(::std::option::Option::Some(#index)),
        None => quote!(::std::option::Option::None),
    };

    quote! {
        if __names == (#aggregate_type, #event_type) {
            return #core::unstable::decode_json(__names, #variant, __payload, #names_of);
        }
    }
}

/// Generates a closure that returns the declared names of a decoded event, to check that serde chose the right variant.
fn names_of_closure(input: &Input) -> TokenStream {
    let arms = input.cases.iter().map(|Case { path, kind }| match kind {
        Kind::Transparent(_) => quote!(#path { .. } => ::std::option::Option::None),
        Kind::Declared(Declared { aggregate_type, event_type, .. }) => {
            quote!(#path { .. } => ::std::option::Option::Some((#aggregate_type, #event_type)))
        }
    });

    quote!(|__event: &Self| match __event { #(#arms,)* })
}

/// Generates the match arm that copies the message's ID and headers into a decoded event. An ID in the payload is kept.
fn fill_arm(path: &Path, declared: &Declared, core: &Path) -> TokenStream {
    let Declared { event_id, headers, .. } = declared;
    let mut bindings = Vec::new();
    let mut calls = Vec::new();

    if let Some(Field { member, is_skipped: true, .. }) = event_id {
        bindings.push(quote!(#member: __id));
        calls.push(quote!(#core::unstable::Field(__id).fill_event_id(__event)));
    }

    // One field may supply both, but a pattern can bind it only once.
    if let Some(Field { member, .. }) = headers
        && event_id.as_ref().is_none_or(|id| id.member != *member)
    {
        bindings.push(quote!(#member: __headers));
        calls.push(quote!(#core::unstable::Field(__headers).fill_headers(__event)));
    }

    quote!(#path { #(#bindings,)* .. } => { #(#calls;)* })
}
