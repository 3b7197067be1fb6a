DROP FUNCTION enqueue_jsonb(text, text, text, jsonb, jsonb, uuid);
