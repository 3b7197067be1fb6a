#!lua
-- Writes nothing, but because of the first line the server refuses it whenever it would refuse a write.
--
-- KEYS: as for append.lua, or none if the stream depends on the event.
-- ARGV: the stream or its template, then 1 if events are deduplicated.
local stream, key = KEYS[1], ARGV[1]

local commands = {{'evalsha', 'hash', 0}}
-- A permission check needs a key. An unrendered template is a usable one only if the user's key patterns cover it.
if stream or redis.acl_check_cmd('xadd', key, '*', 'field', 'value') then
  table.insert(commands, {'xadd', key, '*', 'field', 'value'})
  if ARGV[2] == '1' then
    local set = KEYS[2] or key
    for _, command in ipairs({
      {'pttl', set}, {'unlink', set}, {'rename', set, set}, {'sadd', set, ''}, {'pexpire', set, 1}, {'smismember', set, ''},
    }) do
      table.insert(commands, command)
    end
  end
end
for _, command in ipairs(commands) do
  if not redis.acl_check_cmd(unpack(command)) then
    return redis.error_reply("NOPERM this user has no permissions to run the '" .. command[1] .. "' command")
  end
end

if stream then
  -- XLEN is optional, so ignore its other errors.
  local reply = redis.pcall('XLEN', stream)
  if type(reply) == 'table' and reply.err:find('^WRONGTYPE') then
    return reply
  end
end
return 1
