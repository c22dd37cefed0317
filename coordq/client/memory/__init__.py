"""Operations on memory that both clients and the supervisor share."""
