-- Grants or extends a write lease, and returns its last second. ARGV: owner, the lease's field, holder, seconds.
local state = redis.call('HMGET', KEYS[1], 'owner', ARGV[2])
if state[1] ~= ARGV[1] then
  return redis.error_reply('IMPORTLOST another export has taken over')
end
local now = tonumber(redis.call('TIME')[1])
local holder, last = string.match(state[2] or '', '^(%x+) (%d+)$')
-- The extra second allows for the clocks of the hidden shards.
if holder and holder ~= ARGV[3] and now <= last + 1 then
  return redis.error_reply('TRYAGAIN writes of an earlier connection may still arrive')
end
last = string.format('%d', now + ARGV[4])
redis.call('HSET', KEYS[1], ARGV[2], ARGV[3] .. ' ' .. last)
return last
