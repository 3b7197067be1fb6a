-- EF Core domain events; a background job takes rows with no ProcessedOn and stamps it.
-- table: "OutboxMessages"
-- event_id: Id
-- aggregate_type: none
-- aggregate_id: Content.ComputerId
-- event_type: Type
-- payload: Content
-- created_at: OccurredOn | CreatedAt
-- due_at: none
-- old_relay: --published ProcessedOn=now
CREATE TABLE "OutboxMessages" (
  "Id" uuid PRIMARY KEY,
  "Type" text NOT NULL,
  "Content" text NOT NULL,
  "OccurredOn" timestamptz NOT NULL,
  "ProcessedOn" timestamptz,
  "Error" text,
  "RetryCount" integer NOT NULL,
  "CreatedAt" timestamptz NOT NULL
);
INSERT INTO "OutboxMessages" ("Id", "Type", "Content", "OccurredOn", "ProcessedOn", "RetryCount", "CreatedAt") VALUES
  ('fcdeac7e-107a-48f7-bda4-5f50aaa347c8', 'ComputerRegisteredEvent', '{"ComputerId": "14a06dd8-bb65-48c4-b0e8-0f09c0499c6e", "Model": "WS-500", "OccurredOn": "2025-05-14T09:10:11.137Z"}', '2025-05-14 09:10:11.137+00', '2025-05-14 09:10:16.137+00', 0, '2025-05-14 09:10:11.137+00'),
  ('9f691e31-9129-4fdb-8c32-73fd3cb9abb3', 'ComputerRegisteredEvent', '{"ComputerId": "36be4a29-2a0c-4693-8d5b-078036dd706d", "Model": "WS-520", "OccurredOn": "2025-05-14T09:17:14.228Z"}', '2025-05-14 09:17:14.228+00', '2025-05-14 09:17:19.228+00', 0, '2025-05-14 09:17:14.228+00'),
  ('1f390b7c-543d-40f9-be27-49dd27b7e78b', 'ComputerSentToMaintenanceEvent', '{"ComputerId": "14a06dd8-bb65-48c4-b0e8-0f09c0499c6e", "Model": "WS-500", "OccurredOn": "2025-05-14T09:24:17.319Z"}', '2025-05-14 09:24:17.319+00', NULL, 0, '2025-05-14 09:24:17.319+00'),
  ('b8ba857b-ad14-4abf-a25b-4f683a76b278', 'ComputerRegisteredEvent', '{"ComputerId": "780248a3-2e3d-49e5-b9bd-6c0c07f13275", "Model": "WS-540", "OccurredOn": "2025-05-14T09:31:20.410Z"}', '2025-05-14 09:31:20.410+00', NULL, 0, '2025-05-14 09:31:20.410+00'),
  ('727e269b-ff5d-4487-9295-f3981e571249', 'ComputerSentToMaintenanceEvent', '{"ComputerId": "36be4a29-2a0c-4693-8d5b-078036dd706d", "Model": "WS-520", "OccurredOn": "2025-05-14T09:38:23.501Z"}', '2025-05-14 09:38:23.501+00', NULL, 0, '2025-05-14 09:38:23.501+00');
