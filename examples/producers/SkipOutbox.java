import org.hibernate.boot.model.naming.Identifier;
import org.hibernate.boot.model.relational.Namespace;
import org.hibernate.boot.model.relational.Sequence;
import org.hibernate.mapping.Table;
import org.hibernate.tool.schema.spi.SchemaFilter;
import org.hibernate.tool.schema.spi.SchemaFilterProvider;

/**
 * Keeps Hibernate from creating, altering, truncating or dropping anything in the schema {@code outbox}. Set
 * {@code hibernate.hbm2ddl.schema_filter_provider} to this class's qualified name.
 */
public final class SkipOutbox implements SchemaFilterProvider, SchemaFilter {
    private static final Identifier OUTBOX = Identifier.toIdentifier("outbox");

    @Override public boolean includeNamespace(Namespace namespace) { return !OUTBOX.equals(namespace.getName().schema()); }
    @Override public boolean includeTable(Table table) { return !OUTBOX.getText().equals(table.getSchema()); }
    @Override public boolean includeSequence(Sequence sequence) { return true; }

    @Override public SchemaFilter getCreateFilter() { return this; }
    @Override public SchemaFilter getMigrateFilter() { return this; }
    @Override public SchemaFilter getValidateFilter() { return this; }
    @Override public SchemaFilter getTruncatorFilter() { return this; }
    @Override public SchemaFilter getDropFilter() { return this; }
}
