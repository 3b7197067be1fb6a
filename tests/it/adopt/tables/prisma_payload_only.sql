-- Prisma with Fastify; a loop sends rows with sent = false to one fixed queue and sets sent.
-- table: "Outbox"
-- event_id: id
-- aggregate_type: none
-- aggregate_id: payload.image_id | payload.id
-- event_type: none
-- payload: payload
-- created_at: createdAt
-- due_at: none
-- old_relay: --published sent=true
CREATE TABLE "Outbox" (
  id text PRIMARY KEY,
  payload jsonb NOT NULL,
  sent boolean NOT NULL DEFAULT false,
  "createdAt" timestamp(3) NOT NULL DEFAULT CURRENT_TIMESTAMP
);
INSERT INTO "Outbox" (id, payload, sent, "createdAt") VALUES
  ('694742f4-2d50-411f-ab77-a646a652cada', '{"id": "2db78b5f-07a3-48e4-9a93-0220d26affa0", "image_id": "316af664-b68a-4f94-bd66-f8389946d722", "file_path": "uploads/316af664-b68a-4f94-bd66-f8389946d722.png", "mime_type": "image/png", "original_filename": "harbour.png"}', true, '2025-05-14 09:10:11.137'),
  ('f6254801-c8a0-4b3f-b901-46c6ba4a4bcd', '{"id": "277ce18d-f113-450f-b55f-931296ea632b", "image_id": "648b506e-7f71-491f-8609-aaf38d743109", "file_path": "uploads/648b506e-7f71-491f-8609-aaf38d743109.png", "mime_type": "image/png", "original_filename": "menu.png"}', true, '2025-05-14 09:17:14.228'),
  ('aa9f7340-8281-42ae-8abb-f3f3125c34cc', '{"id": "2db78b5f-07a3-48e4-9a93-0220d26affa0", "image_id": "316af664-b68a-4f94-bd66-f8389946d722", "file_path": "uploads/316af664-b68a-4f94-bd66-f8389946d722.png", "mime_type": "image/png", "original_filename": "harbour.png"}', false, '2025-05-14 09:24:17.319'),
  ('36d04d19-5a1d-4c89-b197-88b898610b63', '{"id": "84ac06d1-8353-472e-a72f-17afa3680813", "image_id": "455f8ade-e4ca-4753-9b49-60cff87ee76c", "file_path": "uploads/455f8ade-e4ca-4753-9b49-60cff87ee76c.png", "mime_type": "image/png", "original_filename": "badge.png"}', false, '2025-05-14 09:31:20.410');
