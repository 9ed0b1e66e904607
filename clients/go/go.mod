module oarlock

go 1.26
