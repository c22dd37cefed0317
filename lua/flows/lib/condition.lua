--[[
flows/lib/condition: evaluates a condition on the result of a task.

A condition is a nested JSON list with the operator first. For example, [">", ["get", "score"], 5]
holds if the result's field "score" is above 5. A result that is not valid JSON counts as null.

  ["and", x, ...] ["or", x, ...] ["not", x]
  ["==", a, b] ["!=", a, b]              compares by value, including lists and objects
  ["<", a, b] ["<=", a, b] [">", a, b] [">=", a, b]
  ["in", a, b]                           whether a is an element, a substring or a key of b
  ["get", part, ...]                     the value at this path in the result (index -1 is the last)
  ["has", part, ...]                     whether the path exists, even if it holds null
  ["len", x]                             the length of a list, an object or a string (in characters)
  ["lit", v]                             v itself; scalars need no "lit"

A missing value is null, and null equals only null. Values of different types are never equal. Only
two numbers (doubles) or two strings (by code point) can be ordered; comparing anything else is
false. An empty list equals an empty object, because cjson cannot tell them apart. null, false, 0,
"" and empty lists and objects count as false, all else as true. A tree that is invalid, longer or
deeper than the limits is false as a whole. A tree that needs more than OPERATIONS_MAX operations
evaluates to CONDITION.TOO_EXPENSIVE. Workers evaluate large results with
coordq/work/flows/condition_eval.py, which has no such limit; the two are tested against each other.

Operations count against the budget of lib/work, but an evaluation is never interrupted by it.
]]
--- @import spend_work from lib/work

local CONDITION_MAX = 8192
local OPERATIONS_MAX = 100000
local OPERATIONS_PER_WORK = 10
local BYTES_PER_WORK = 100
local operations_left = 0
local last_result = nil
local last_decoded = nil
local known_values = {}

-- Charges `amount` operations (1 by default) to the condition being evaluated, plus one per 64
-- bytes of the optional `text`. Raises an error once the total exceeds OPERATIONS_MAX.
local function count_operations(text, amount)
  operations_left = operations_left - (amount or 1) - (text and #text / 64 or 0)
  if operations_left < 0 then error('the condition is too expensive', 0) end
end

-- Returns a value's JSON type, or "empty" for a list or an object without elements.
local function kind_of(value)
  if value == nil or value == cjson.null then return 'null' end
  local kind = type(value)
  if kind ~= 'table' then return kind end
  local key = next(value)
  if key == nil then return 'empty' end
  return type(key) == 'number' and 'list' or 'object'
end

local same_value

local function same_list(a, b)
  if #a ~= #b then return false end
  for at = 1, #a do
    if a[at] == b[at] then
      operations_left = operations_left - 1
    elseif not same_value(a[at], b[at]) then
      return false
    end
  end
  count_operations(nil, 0)
  return true
end

function same_value(a, b)
  count_operations()
  local kind = kind_of(a)
  if kind ~= kind_of(b) then return false end
  if kind == 'null' or kind == 'empty' then return true end
  if kind == 'list' then return same_list(a, b) end
  if kind ~= 'object' then return a == b end
  for key, value in pairs(a) do
    if b[key] == nil or not same_value(value, b[key]) then return false end
  end
  for key in pairs(b) do
    if a[key] == nil then return false end
  end
  return true
end

-- Compares strings by byte, which for UTF-8 is code point order. Lua's < depends on the locale.
local function text_before(a, b)
  count_operations(a)
  local BLOCK = 256
  local first = 1
  while
    first < #a
    and string.sub(a, first, first + BLOCK - 1) == string.sub(b, first, first + BLOCK - 1)
  do
    first = first + BLOCK
  end
  for at = first, math.min(#a, #b) do
    local x = string.byte(a, at)
    local y = string.byte(b, at)
    if x ~= y then return x < y end
  end
  return #a < #b
end

local function before(a, b)
  if type(a) == 'number' and type(b) == 'number' then return a < b end
  return type(a) == 'string' and type(b) == 'string' and text_before(a, b)
end

local function at_most(a, b)
  if type(a) == 'number' and type(b) == 'number' then return a <= b end
  return type(a) == 'string' and type(b) == 'string' and not text_before(b, a)
end

local function counts_as_true(value)
  local kind = kind_of(value)
  if kind == 'boolean' then return value end
  if kind == 'number' then return value ~= 0 end
  if kind == 'string' then return value ~= '' end
  return kind == 'list' or kind == 'object'
end

local function length_of(value)
  local kind = kind_of(value)
  if kind == 'empty' then return 0 end
  if kind == 'list' then return #value end
  if kind == 'string' then
    count_operations(value)
    -- Count UTF-8 characters, by counting the bytes that are not continuation bytes.
    local _, characters = string.gsub(value, '[^\128-\191]', '')
    return characters
  end
  if kind ~= 'object' then return nil end
  local fields = 0
  for _ in pairs(value) do
    count_operations()
    fields = fields + 1
  end
  return fields
end

local function is_in(value, whole)
  local kind = kind_of(whole)
  if kind == 'string' then
    -- Count the worst-case cost of the search, in which all of `value` is compared at each
    -- position of `whole`.
    local length = type(value) == 'string' and #value or 0
    count_operations(whole, 1 + math.max(0, #whole - length) * length / 16384)
    return type(value) == 'string' and string.find(whole, value, 1, true) ~= nil
  end
  if kind == 'object' then return type(value) == 'string' and whole[value] ~= nil end
  if kind ~= 'list' then return false end
  local is_scalar = value ~= nil and type(value) ~= 'table'
  for at = 1, #whole do
    if is_scalar then operations_left = operations_left - 1 end
    if whole[at] == value or not is_scalar and same_value(whole[at], value) then return true end
  end
  return false
end

-- Looks up a path in a task's result. For example, the tree ["get", "items", 0] returns the first
-- element of result.items. Returns nil if the path does not exist.
local function follow_path(tree, result)
  local value = result
  for at = 2, #tree do
    local part = tree[at]
    local kind = kind_of(value)
    if type(part) == 'number' and kind == 'list' then
      value = value[part < 0 and #value + 1 + part or part + 1]
    elseif type(part) == 'string' and kind == 'object' then
      value = value[part]
    else
      return nil
    end
  end
  return value
end

local evaluate

-- Returns how many operands are true. There is no short-circuiting, so an invalid operand always
-- raises an error.
local function count_true(tree, result, depth)
  local amount = 0
  for at = 2, #tree do
    if counts_as_true(evaluate(tree[at], result, depth)) then amount = amount + 1 end
  end
  return amount
end

local UNARY = {
  ['not'] = function(x)
    return not counts_as_true(x)
  end,
  len = length_of,
}
local BINARY = {
  ['=='] = same_value,
  ['!='] = function(a, b)
    return not same_value(a, b)
  end,
  ['<'] = before,
  ['>'] = function(a, b)
    return before(b, a)
  end,
  ['<='] = at_most,
  ['>='] = function(a, b)
    return at_most(b, a)
  end,
  ['in'] = is_in,
}

function evaluate(tree, result, depth)
  count_operations()
  if type(tree) ~= 'table' then return tree end
  if depth >= FLOWS.CONDITION_DEPTH_MAX then error('the condition is too deep', 0) end
  local op = tree[1]
  if op == 'and' then return count_true(tree, result, depth + 1) == #tree - 1 end
  if op == 'or' then return count_true(tree, result, depth + 1) > 0 end
  if op == 'get' then return follow_path(tree, result) end
  if op == 'has' then return follow_path(tree, result) ~= nil end
  if op == 'lit' and #tree == 2 then return tree[2] end
  if UNARY[op] and #tree == 2 then return UNARY[op](evaluate(tree[2], result, depth + 1)) end
  if BINARY[op] and #tree == 3 then
    return BINARY[op](evaluate(tree[2], result, depth + 1), evaluate(tree[3], result, depth + 1))
  end
  error('the condition has no such operation', 0)
end

-- Decodes a result, and caches it for the conditions of further edges. The first decode in a call
-- is not charged to the work budget. A large result would otherwise use up the whole budget, and
-- each call would handle only one edge.
local function decoded(result_json)
  if result_json ~= last_result then
    local success, value = pcall(cjson.decode, result_json)
    if last_result then spend_work(#result_json / BYTES_PER_WORK) end
    last_result = result_json
    last_decoded = nil
    known_values = {}
    if success then last_decoded = value end
  end
  return last_decoded
end

-- Evaluates a condition to a CONDITION constant, and never raises an error. `result_json` is nil
-- for a task without a result.
local function condition_value(tree_json, result_json)
  if #tree_json > CONDITION_MAX then return CONDITION.FALSE end
  local result = decoded(result_json or 'null')
  if known_values[tree_json] == nil then
    operations_left = OPERATIONS_MAX
    local success, value = pcall(function()
      return evaluate(cjson.decode(tree_json), result, 0)
    end)
    known_values[tree_json] = success and counts_as_true(value) and CONDITION.TRUE
      or CONDITION.FALSE
    if operations_left < 0 then known_values[tree_json] = CONDITION.TOO_EXPENSIVE end
    local operations = OPERATIONS_MAX - operations_left
    spend_work(operations / OPERATIONS_PER_WORK + #tree_json / BYTES_PER_WORK)
  end
  return known_values[tree_json]
end

return { condition_value = condition_value }
