#!lua flags=no-cluster
-- Writes nothing, but because of the first line the server refuses it whenever it would refuse a write.
--
-- KEYS: as for append.lua, or none if the stream depends on the event.
local stream = KEYS[1]
if stream then
  if not redis.acl_check_cmd('XADD', stream, '*', 'field', 'value') then
    return redis.error_reply("NOPERM this user has no permissions to run the 'xadd' command")
  end
  -- XLEN is optional, so ignore its other errors.
  local reply = redis.pcall('XLEN', stream)
  if type(reply) == 'table' and reply.err:find('^WRONGTYPE') then
    return reply
  end
end
return 1
