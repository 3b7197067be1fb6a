#!lua
-- Appends entries to one stream, in order, and stops at the first error. Because of the first line, a server that is
-- out of memory or read-only refuses the whole script.
--
-- KEYS: the stream and, unless the window is 0, its sets of recent and older IDs. An ID is a send key.
-- ARGV: the window in milliseconds, the maximum length or 0, the number of entries, the previous call's token, one ID
-- per entry, this call's token, then the entries as `encode::write_entries` describes.
-- Returns the length of the stored prefix, the zero-based positions of the duplicates in it, and the error or ''.
--
-- Tokens chain pipelined calls. A call that stores all its entries adds its token to the recent IDs, and a call stores
-- nothing unless the previous token is there. The empty token is always there.
local args, call, unpack, type = ARGV, redis.pcall, unpack, type
local stream, recent, older = KEYS[1], KEYS[2], KEYS[3]
local window, max_len, count = tonumber(args[1]), args[2], tonumber(args[3])

-- These tables start with the previous token, so entry `i` is at `i + 1`.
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
  in_recent = redis.call('SMISMEMBER', recent, unpack(args, 4, 4 + count))
  in_older = redis.call('SMISMEMBER', older, unpack(args, 4, 4 + count))
  if in_recent[1] == 0 and in_older[1] == 0 then
    return {0, {}, ''}
  end
end

-- The positions of the ones in each mask.
local positions = {}
local function parse(mask)
  local found = {}
  for position in mask:gmatch('()1') do
    found[#found + 1] = position
  end
  positions[mask] = found
  return found
end

local stored, duplicates, failure, added = count, {}, '', {}
local parts, at = {}, 6 + count
for i = 1, count do
  local id, mask = args[4 + i], args[at]
  local changed = positions[mask] or parse(mask)
  for j = 1, #changed do
    parts[changed[j]] = args[at + j]
  end
  at = at + 1 + #changed

  if recent and (in_recent[i + 1] == 1 or in_older[i + 1] == 1 or added[id]) then
    duplicates[#duplicates + 1] = i - 1
  else
    local reply
    if max_len == '0' then
      reply = call('XADD', stream, '*', unpack(parts, 1, #mask))
    else
      reply = call('XADD', stream, 'MAXLEN', '~', max_len, '*', unpack(parts, 1, #mask))
    end
    if type(reply) == 'table' then
      stored, failure = i - 1, reply.err
      break
    end
    added[id] = true
  end
end

if recent and stored > 0 then
  redis.call('SADD', recent, unpack(args, 5, stored == count and 5 + count or 4 + stored))
end
return {stored, duplicates, failure}
