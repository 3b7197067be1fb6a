#!lua flags=no-cluster
-- Appends entries to one stream, in order, and stops at the first error. Because of the first line, a server that is
-- out of memory or read-only refuses the whole script.
--
-- KEYS: the stream and, unless the window is 0, its sets of recent and older event IDs.
-- ARGV: the window in milliseconds, the maximum length or 0, one ID per entry, then each entry's fields in MessagePack.
-- Returns the length of the stored prefix, the zero-based positions of the duplicates in it, and the error or ''.
local args, call, fields = ARGV, redis.pcall, cmsgpack.unpack
local stream, recent, older = KEYS[1], KEYS[2], KEYS[3]
local window, max_len, count = tonumber(args[1]), args[2], (#args - 2) / 2

local in_recent, in_older
if recent then
  -- The sets rotate after one window. They expire only after three, because UNLINK frees a large set in the background
  -- and expiry may not.
  local ttl = redis.call('PTTL', recent)
  if ttl >= 0 and ttl <= 2 * window then
    redis.call('UNLINK', older)
    redis.call('RENAME', recent, older)
    ttl = -1
  end
  -- Write before the first entry, so that a missing permission cannot leave entries without their IDs. PEXPIRE is always
  -- replicated, so WAIT and WAITAOF cover the original entries even if this call has only duplicates.
  redis.call('SADD', recent, '')
  redis.call('PEXPIRE', recent, ttl < 0 and 3 * window or ttl)
  in_recent = redis.call('SMISMEMBER', recent, unpack(args, 3, 2 + count))
  in_older = redis.call('SMISMEMBER', older, unpack(args, 3, 2 + count))
end

local stored, duplicates, failure, added = count, {}, '', {}
for i = 1, count do
  local id = args[2 + i]
  if recent and (in_recent[i] == 1 or in_older[i] == 1 or added[id]) then
    duplicates[#duplicates + 1] = i - 1
  else
    local reply
    if max_len == '0' then
      reply = call('XADD', stream, '*', fields(args[2 + count + i]))
    else
      reply = call('XADD', stream, 'MAXLEN', '~', max_len, '*', fields(args[2 + count + i]))
    end
    if type(reply) == 'table' then
      stored, failure = i - 1, reply.err
      break
    end
    added[id] = true
  end
end

if recent and stored > 0 then
  redis.call('SADD', recent, unpack(args, 3, 2 + stored))
end
return {stored, duplicates, failure}
